package main

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/bench"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/amqp/selector"
	"github.com/posthouse/posthouse/router/endpoint/endpointtest"
)

// selectorRates measures a topic on which one user has many durable selectors, or long ones. Each message matches one
// of them. It fails if a selector is refused, or if fewer than o.bound messages per second arrive.
func selectorRates(t testing.TB, o options) error {
	node := deviceName(0) + "@" + startWithLogins(t, nil).Nodes[0].AMQP
	fmt.Printf("%-12s %10s %12s %12s %12s\n", "CASE", "SELECTORS", "BYTES EACH", "ATTACHED IN", "MESSAGES/S")
	var errs []error
	for _, row := range []selectorRow{
		{"recipients", o.many / 5, recipientSelector},
		{"map-areas", 10, areaSelector},
	} {
		rate, err := row.measure(node, o.length)
		if err == nil && rate < o.bound {
			err = fmt.Errorf("%.0f messages per second, fewer than %.0f", rate, o.bound)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", row.name, err))
		}
	}
	return errors.Join(errs...)
}

type selectorRow struct {
	name     string
	count    int
	selector func(i int) (text, matchingKey string)
}

func recipientSelector(i int) (text, matchingKey string) {
	return fmt.Sprintf("recipient = '%s'", deviceName(i)), deviceName(i)
}

// areaSelector lists as many map tiles as fit. The key is in the last one.
func areaSelector(i int) (text, matchingKey string) {
	text = "FALSE"
	for tile := 0; len(text) < selector.MaxLength-40; tile++ {
		matchingKey = fmt.Sprintf("12022301%04d%04d", i, tile)
		text += fmt.Sprintf(" OR recipient LIKE '%s%%'", matchingKey)
	}
	return text, matchingKey
}

func (row selectorRow) measure(node string, length time.Duration) (rate float64, err error) {
	topic := newTopic()
	var links []amqp.Attach
	var payloads [][]byte
	for i := range row.count {
		text, key := row.selector(i)
		link := subscription(topic, fmt.Sprint(topic, "-", i))
		links = append(links, endpointtest.WithSelector(link, text))
		m := amqp.Message{ApplicationProperties: amqp.Map{{Key: "recipient", Value: key}}, Value: strings.Repeat("x", 128)}
		payloads = append(payloads, m.Append(nil))
	}
	start := time.Now()
	s := &subscriber{}
	if err := s.attach(node, 1000, links...); err != nil {
		return 0, err
	}
	defer s.Close()
	attached := time.Now()
	r, err := publishFor(length, node, topic, cycle(payloads))
	if err != nil {
		return 0, err
	}
	if err := s.await(r.messages, time.Minute); err != nil {
		return 0, err
	}
	r.took = time.Since(attached)
	text, _ := row.selector(0)
	fmt.Printf("%-12s %10d %12d %12v %12.0f\n", row.name, row.count, len(text), bench.Short(attached.Sub(start)), r.rate())
	return r.rate(), nil
}
