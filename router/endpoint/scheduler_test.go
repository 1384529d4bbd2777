package endpoint

import "testing"

// Higher priorities go first, but lower ones are not starved.
func TestReadyQueueFavorsHighPrioritiesAndStarvesNone(t *testing.T) {
	var r readyQueue
	senders := []*Sender{{priority: PriorityLow}, {priority: PriorityLow}, {priority: PriorityNormal}, {priority: PriorityHigh}}
	for _, s := range senders {
		r.push(s)
	}
	const turns = 10 * starvationPeriod
	n := map[*Sender]int{}
	for range turns {
		s := r.pop()
		n[s]++
		r.push(s)
	}
	want := []int{turns / starvationPeriod / 2, turns / starvationPeriod / 2, turns / starvationPeriod, turns - 2*turns/starvationPeriod}
	for i, s := range senders {
		if n[s] != want[i] {
			t.Errorf("sender %d was scheduled %d times of %d, want %d", i, n[s], turns, want[i])
		}
	}
	if r.len() != len(senders) {
		t.Errorf("%d senders in the queue", r.len())
	}
}
