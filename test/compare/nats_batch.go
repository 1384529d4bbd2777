package main

import (
	"context"
	"fmt"
	"math"

	"github.com/synadia-io/orbit.go/jetstreamext"
)

// The modes in which NATS can pipeline stored messages. Neither is the faster one in every row.
const (
	modeAsync = "async" // PublishAsync: the server confirms each message separately
	modeBatch = "batch" // fast batch publishing (ADR-50): the server confirms all messages up to a sequence number
)

// acksPerWindow is how many confirmations the server sends for one window of messages.
// More of them cost CPU time, and fewer leave the window partly empty.
const acksPerWindow = 10

// natsBatch publishes a whole run as one fast batch, which fails at the first gap.
// The client library reports confirmations only as the results of its calls, so the sending goroutine passes them on.
type natsBatch struct {
	publisher jetstreamext.FastPublisher
	confirm   func(error)
	sent      uint64
	confirmed uint64
}

// batchPublisher connects a publisher in modeBatch. Its last messages are only confirmed by flush.
func (n *natsCluster) batchPublisher(confirm func(error)) (sendFunc, error) {
	js, err := n.connect()
	if err != nil {
		return nil, err
	}
	// The library waits at Flow * MaxOutstandingAcks unconfirmed messages. That must not exceed the window,
	// or load would wait for a confirmation that only the next send can report.
	const maxInterval = 500 // the server's limit
	interval := min(max(1, n.window/acksPerWindow), maxInterval)
	flow := jetstreamext.FastPublishFlowControl{
		Flow:               uint16(interval),
		MaxOutstandingAcks: uint16(min(n.window/interval, math.MaxUint16)),
		AckTimeout:         timeout,
	}
	publisher, err := jetstreamext.NewFastPublisher(js, flow, jetstreamext.WithFastPublisherErrorHandler(confirm))
	if err != nil {
		return nil, err
	}
	n.batch = &natsBatch{publisher: publisher, confirm: confirm}
	return n.batch.send, nil
}

func (b *natsBatch) send(body []byte) error {
	ack, err := b.publisher.Add(topic, body)
	if err != nil {
		return err
	}
	b.sent++
	b.confirmUpTo(ack.AckSequence)
	return nil
}

func (b *natsBatch) confirmUpTo(sequence uint64) {
	for ; b.confirmed < sequence; b.confirmed++ {
		b.confirm(nil)
	}
}

// flush ends the batch, if there is one, so that the server confirms the messages after the last full interval.
func (n *natsCluster) flush(ctx context.Context) error {
	b := n.batch
	if b == nil {
		return nil
	}
	ack, err := b.publisher.Close(ctx)
	if err != nil {
		return fmt.Errorf("ending the batch: %w", err)
	}
	if ack.BatchSize != b.sent {
		return fmt.Errorf("the batch ended with %d messages; want %d", ack.BatchSize, b.sent)
	}
	b.confirmUpTo(b.sent)
	return nil
}
