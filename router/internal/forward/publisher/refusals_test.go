package publisher_test

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/forward/forwardtest"
)

func TestG11MalformedPresettledMessagesAreCountedAndLoggedOncePerLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		amqpValueSection := []byte{0x00, 0x53, 0x77, 0x40}
		twoBodies := append(withProperties(&amqp.Properties{To: "jobs"}), amqpValueSection...)
		r := forwardtest.New(t)
		for _, target := range []string{"jobs", ""} {
			s := r.NewSender(target)
			for range 3 {
				s.Transfer(&endpoint.Outgoing{Tail: twoBodies, Settled: true})
			}
			s.Disconnect()
		}

		entries := r.Publishers.Refused.Entries()
		if len(entries) != 1 || entries[0].Address != "jobs" || entries[0].Messages != 6 || !strings.Contains(entries[0].Reason, "malformed") {
			t.Errorf("got %+v, want 6 malformed messages to jobs", entries)
		}
		forwardtest.Equal(t, "log lines", strings.Count(r.Log.String(), "refused a message"), 2)

		r.Publishers.Tick(entries[0].Last.AddDate(0, 0, 2))
		forwardtest.Equal(t, "entries after two days", len(r.Publishers.Refused.Entries()), 0)
	})
}

func TestG11MessageThatEndsItsLinkIsRecorded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := forwardtest.New(t)
		s := r.NewSender("jobs")
		amqpValueSection := []byte{0x00, 0x53, 0x77, 0x40}
		stream := slices.Concat(forwardtest.Encode("large", 2*forwardtest.ReadAhead), amqpValueSection)
		s.Transfer(&endpoint.Outgoing{Tail: stream, Settled: true})

		forwardtest.Equal(t, "detached", s.IsDetached(), true)
		if entries := r.Publishers.Refused.Entries(); len(entries) != 1 || entries[0].Address != "jobs" || entries[0].Messages != 1 {
			t.Errorf("got %+v, want 1 message to jobs", entries)
		}
	})
}
