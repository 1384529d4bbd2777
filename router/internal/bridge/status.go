package bridge

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/posthouse/posthouse/router/common/model"
)

// State is the condition of a bridge. A bridge moves messages in one direction between this router and an external broker: it
// receives them on one link, from the source, and sends them on another link, to the target.
type State string

const (
	Connecting  State = "connecting"   // the first attempt is running
	Active      State = "active"       // both links are attached
	NoConsumers State = "no-consumers" // attached, but not consuming, because the address has no receiver
	Blocked     State = "blocked"      // attached, but the target refuses messages, or gives no credit or outcomes
	Down        State = "down"         // not attached; the bridge keeps trying
)

// Cause is the step at which a bridge has failed.
type Cause string

const (
	causeConnect   Cause = "connect" // name lookup, TCP, TLS or the AMQP handshake
	causeLogin     Cause = "login"
	causeAttach    Cause = "attach"
	causeLost      Cause = "lost" // an attached link has ended
	causeRefused   Cause = "refused"
	causeLoop      Cause = "loop"
	causeDiscarded Cause = "discarded"
)

// Status is a snapshot of a bridge. The counters start at zero when the bridge starts at this router.
type Status struct {
	Rule, Broker string
	Direction    model.BrokerMode
	State        State
	Since        time.Time // when the bridge entered State
	URL          string    // the broker node that the bridge is connected to; empty unless attached

	LastError     string
	LastErrorTime time.Time
	LastCause     Cause

	Unsettled int    // messages that the bridge has received and not settled
	Accepted  uint64 // messages that the target has accepted
	Discarded uint64 // messages of a forwarding rule that the target accepted, but discarded for lack of a subscriber
	Refused   uint64 // Outcomes of the target other than accepted. A message can count several times.
	Looped    uint64 // messages not forwarded, because they have already passed the rule's address
	Bytes     uint64 // of the accepted messages

	MessageRate, ByteRate float64 // accepted per second, over the last rateWindow

	Notes []string // Warnings for the operator, which later errors do not overwrite; see backlogNotes and stats.warn.
}

const (
	rateWindow = 2 * time.Second
	// logInterval is the minimum time between two logged errors of the same Cause.
	logInterval = time.Minute
	// maxErrorBytes bounds the length of an error text, because the broker controls that text.
	maxErrorBytes = 500
)

// stats keeps and logs the Status of a bridge. It is safe for concurrent use.
type stats struct {
	log     *slog.Logger
	backlog backlogNotes

	mu      sync.Mutex
	status  Status
	sampled struct {
		at              time.Time
		messages, bytes uint64
	}
	logged map[Cause]time.Time
}

func (s *stats) snapshot() Status {
	s.mu.Lock()
	defer s.mu.Unlock()
	status := s.status
	status.Notes = slices.Concat(status.Notes, s.backlog.list())
	return status
}

func (s *stats) update(f func(*Status)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f(&s.status)
}

// sample recomputes the rates once per rateWindow.
func (s *stats) sample(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if elapsed := now.Sub(s.sampled.at); elapsed >= rateWindow {
		s.status.MessageRate = float64(s.status.Accepted-s.sampled.messages) / elapsed.Seconds()
		s.status.ByteRate = float64(s.status.Bytes-s.sampled.bytes) / elapsed.Seconds()
		s.sampled.at = now
		s.sampled.messages = s.status.Accepted
		s.sampled.bytes = s.status.Bytes
	}
}

func (s *stats) setState(state State, url string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if url != "" && s.status.URL == "" {
		s.log.Info("bridge is connected", "url", url)
	}
	if state != s.status.State {
		s.status.State = state
		s.status.Since = time.Now()
	}
	s.status.URL = url
}

// recordError sets the last error. The error is also logged, unless an error with the same cause was logged within logInterval.
func (s *stats) recordError(cause Cause, text string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	text = shorten(text)
	s.status.LastError = text
	s.status.LastErrorTime = now
	s.status.LastCause = cause
	if now.Sub(s.logged[cause]) < logInterval {
		return
	}
	s.logged[cause] = now
	switch cause {
	case causeDiscarded:
		s.log.Warn("a forwarding rule discards messages", "error", text, "discarded", s.status.Discarded)
	case causeRefused, causeLoop:
		s.log.Warn("bridge cannot deliver a message", "error", text)
	default:
		s.log.Warn("bridge is down, and keeps trying", "error", text)
	}
}

// warn adds a persistent problem of the rule to Status.Notes, and logs the problem once.
func (s *stats) warn(note string) {
	s.update(func(status *Status) {
		if !slices.Contains(status.Notes, note) {
			status.Notes = append(status.Notes, note)
			s.log.Warn(note)
		}
	})
}

// recordDiscard counts and reports a forwarded message that had no subscriber at the target.
func (s *stats) recordDiscard(address string) {
	s.update(func(status *Status) { status.Discarded++ })
	s.recordError(causeDiscarded, fmt.Sprintf("a message to %.200q was discarded, because it has no subscriber at the receiving side; "+
		"add one there with `posthouse subscription create`", address))
}

func shorten(text string) string {
	return strings.ToValidUTF8(text[:min(len(text), maxErrorBytes)], "")
}

func newDesc(name, help string, labels ...string) *prometheus.Desc {
	return prometheus.NewDesc("posthouse_broker_"+name, help, append([]string{"rule", "broker", "direction"}, labels...), nil)
}

var (
	stateDesc = newDesc("state",
		"1 for the state of a bridge that this node runs: `connecting`, `active`, `no-consumers`, `blocked` or `down`.", "state")
	lastErrorDesc = newDesc("last_error_timestamp_seconds",
		"When a bridge last failed. The cause is `connect`, `login`, `attach`, `lost`, `refused`, `loop` or `discarded`.", "cause")
	messagesDesc  = newDesc("messages_total", "Messages by result: `accepted`, `refused` or `looped`.", "result")
	discardedDesc = newDesc("discarded_messages_total", "Accepted messages of a forwarding rule that had no subscriber.")
	bytesDesc     = newDesc("bytes_total", "Size of the accepted messages.")
	unsettledDesc = newDesc("unsettled_messages", "Messages that a bridge has received and not yet settled.")
)

type collector struct{ m *Manager }

// Describe implements prometheus.Collector.
func (collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{stateDesc, lastErrorDesc, messagesDesc, discardedDesc, bytesDesc, unsettledDesc} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c collector) Collect(ch chan<- prometheus.Metric) {
	for _, s := range c.m.Status() {
		emit := func(d *prometheus.Desc, kind prometheus.ValueType, value float64, labels ...string) {
			ch <- prometheus.MustNewConstMetric(d, kind, value, append([]string{s.Rule, s.Broker, string(s.Direction)}, labels...)...)
		}
		for _, state := range []State{Connecting, Active, NoConsumers, Blocked, Down} {
			value := 0.0
			if state == s.State {
				value = 1
			}
			emit(stateDesc, prometheus.GaugeValue, value, string(state))
		}
		if s.LastError != "" {
			emit(lastErrorDesc, prometheus.GaugeValue, float64(s.LastErrorTime.Unix()), string(s.LastCause))
		}
		emit(messagesDesc, prometheus.CounterValue, float64(s.Accepted), "accepted")
		emit(messagesDesc, prometheus.CounterValue, float64(s.Refused), "refused")
		emit(messagesDesc, prometheus.CounterValue, float64(s.Looped), "looped")
		emit(discardedDesc, prometheus.CounterValue, float64(s.Discarded))
		emit(bytesDesc, prometheus.CounterValue, float64(s.Bytes))
		emit(unsettledDesc, prometheus.GaugeValue, float64(s.Unsettled))
	}
}
