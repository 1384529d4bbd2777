package message

import (
	"strings"
	"sync"
	"testing"

	"github.com/posthouse/posthouse/waypoint/internal/shard"
)

func TestG15UsersTakeTurnsAtTheReader(t *testing.T) {
	queued := make(chan struct{})
	r := NewReader(nil, 1, func(string) { <-queued })
	defer r.Close()
	var order []string
	var jobs sync.WaitGroup
	for _, user := range []string{NoUser, "bob", "bob", "bob", "alice"} {
		jobs.Add(1)
		r.Do(user, func(*shard.Machine) {
			order = append(order, user)
			jobs.Done()
		})
	}
	close(queued)
	jobs.Wait()
	if got, want := strings.Join(order[1:], " "), "bob alice bob bob"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
