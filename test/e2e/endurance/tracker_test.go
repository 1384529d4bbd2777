//go:build e2e

package endurance

import (
	"fmt"
	"sync"
	"time"
)

// tracker follows the progress of one activity, or the messages that one subscription must get. Unlike a ledger.Ledger,
// it forgets a message that has arrived, so that its size does not depend on the length of the run.
type tracker struct {
	name string

	mu       sync.Mutex
	expected map[string]time.Time // when each message was sent, by ID
	count    int
	last     time.Time     // of the latest progress
	silence  time.Duration // the longest time without progress
}

func newTracker(name string) *tracker {
	return &tracker{name: name, expected: map[string]time.Time{}, last: time.Now()}
}

// expect calls publish. If that succeeds, the message must arrive.
func (k *tracker) expect(id string, publish func() error) error {
	// The message can arrive before publish returns.
	k.mu.Lock()
	k.expected[id] = time.Now()
	k.mu.Unlock()
	err := publish()
	if err != nil {
		k.forget(id)
	}
	return err
}

func (k *tracker) forget(id string) (sent time.Time, expected bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	sent, expected = k.expected[id]
	delete(k.expected, id)
	return sent, expected
}

// arrived records a delivery. A repeated one is not expected, and is no progress.
func (k *tracker) arrived(id string) (sent time.Time, expected bool) {
	sent, expected = k.forget(id)
	if expected {
		k.progress()
	}
	return sent, expected
}

func (k *tracker) progress() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.count++
	k.silence = max(k.silence, time.Since(k.last))
	k.last = time.Now()
}

func (k *tracker) check() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if silence := max(k.silence, time.Since(k.last)); silence > patience {
		return fmt.Errorf("%s: no progress for %v; see events.log", k.name, silence.Round(time.Second))
	}
	for id, sent := range k.expected {
		if time.Since(sent) > patience {
			return fmt.Errorf("%s: message %s of %s was accepted, but has not arrived", k.name, id, sent.Format(time.TimeOnly))
		}
	}
	return nil
}

func (k *tracker) complete() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return len(k.expected) == 0
}

func (k *tracker) String() string {
	k.mu.Lock()
	defer k.mu.Unlock()
	return fmt.Sprintf("%s: %d done, %d missing, longest silence %.1f s", k.name, k.count, len(k.expected), k.silence.Seconds())
}

// latencies collects the latencies between two samples.
type latencies struct {
	mu     sync.Mutex
	millis []float64
}

func (l *latencies) addSince(start time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.millis = append(l.millis, time.Since(start).Seconds()*1000)
}

func (l *latencies) take() []float64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	taken := l.millis
	l.millis = nil
	return taken
}
