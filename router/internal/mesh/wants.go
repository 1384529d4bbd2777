package mesh

import (
	"cmp"
	"maps"
	"slices"
)

// wants is the addresses that are wanted or served at one router, with when each has changed: so whoever is behind is told what it has missed, and no more.
type wants struct {
	seq     uint64            // the last change
	live    map[string]uint64 // address -> value
	changed map[string]uint64 // address -> the change that set it, or ended it
	forgot  uint64            // ends up to this one are not in changed any more
}

// keptEnds is how many ended addresses are remembered, beside as many as there are living ones: whoever is further behind is told all.
const keptEnds = 1024

// mostSaid is how many bytes of addresses are said at a time, about: whoever hears of many has other things to do in between.
var mostSaid = 64 << 10

// set takes changes of this router's own, and returns what is to be said of them.
func (w *wants) set(values map[string]uint64) (all []Wanted) {
	size := 0
	for address, value := range values {
		if w.live[address] == value {
			continue
		}
		if len(all) == 0 || size > mostSaid {
			at := w.seq + uint64(len(all))
			all, size = append(all, Wanted{From: at, Seq: at + 1, Set: map[string]uint64{}}), 0
		}
		all[len(all)-1].Set[address] = value
		size += len(address) + 10
	}
	for i := range all {
		w.apply(&all[i], func(string, uint64) {})
	}
	return all
}

// apply takes a change that begins at or before the last one, and calls fn for each value that is another now.
func (w *wants) apply(change *Wanted, fn func(address string, value uint64)) {
	if w.live == nil {
		w.live, w.changed = map[string]uint64{}, map[string]uint64{}
	}
	set := func(address string, value uint64) {
		if w.live[address] == value {
			return
		}
		if value == 0 {
			delete(w.live, address)
		} else {
			w.live[address] = value
		}
		w.changed[address] = change.Seq
		fn(address, value)
	}
	if change.From == 0 {
		for _, address := range slices.Sorted(maps.Keys(w.live)) {
			if change.Set[address] == 0 {
				set(address, 0)
			}
		}
	}
	for _, address := range slices.Sorted(maps.Keys(change.Set)) {
		set(address, change.Set[address])
	}
	w.seq = change.Seq
	if len(w.changed) > 2*len(w.live)+2*keptEnds {
		w.forgetEnds()
	}
}

func (w *wants) forgetEnds() {
	for address := range w.changed {
		if _, is := w.live[address]; !is {
			delete(w.changed, address)
		}
	}
	w.forgot = w.seq
}

// since is all that has changed after a change, for who has heard of that one, in its order.
func (w *wants) since(seq uint64) (all []Wanted) {
	from := seq
	if seq < w.forgot {
		from = 0
	}
	var changed []string
	for address, at := range w.changed {
		if _, is := w.live[address]; at > from && (is || from > 0) {
			changed = append(changed, address)
		}
	}
	slices.SortFunc(changed, func(a, b string) int { return cmp.Compare(w.changed[a], w.changed[b]) })
	part, size, last := Wanted{From: from, Set: map[string]uint64{}}, 0, from
	for _, address := range changed {
		// The first one must be news to who asks, or it would not be taken.
		if at := w.changed[address]; size > mostSaid && at != last && last > seq {
			part.Seq = last
			all = append(all, part)
			part, size = Wanted{From: last, Set: map[string]uint64{}}, 0
		}
		part.Set[address] = w.live[address]
		size += len(address) + 10
		last = w.changed[address]
	}
	part.Seq = w.seq
	return append(all, part)
}
