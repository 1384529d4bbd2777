package storage

import (
	"errors"

	"github.com/cockroachdb/pebble/v2"
)

// Iter iterates over a group's keys in order. An Iter must be positioned before use, and is not safe for concurrent use.
type Iter struct {
	s   *Store
	it  *pebble.Iterator
	buf []byte // the group's prefix, followed by the last seek key
}

func (s *Store) newIter(r pebble.Reader, group uint32, lower, upper []byte) *Iter {
	start, end := userRange(group, lower, upper)
	it, err := r.NewIter(&pebble.IterOptions{LowerBound: start, UpperBound: end})
	s.fail("cannot read state", err)
	return &Iter{s: s, it: it, buf: stateKey(group, stateUser, nil)}
}

// First moves the iterator to the first key, and reports whether there is a key. Like Last, SeekGE, SeekLT, Next and Prev, First
// also returns false on an error, which Close then returns.
func (it *Iter) First() bool            { return it.it.First() }
func (it *Iter) Last() bool             { return it.it.Last() }
func (it *Iter) SeekGE(key []byte) bool { return it.it.SeekGE(it.prefixed(key)) }
func (it *Iter) SeekLT(key []byte) bool { return it.it.SeekLT(it.prefixed(key)) }
func (it *Iter) Next() bool             { return it.it.Next() }
func (it *Iter) Prev() bool             { return it.it.Prev() }

func (it *Iter) prefixed(key []byte) []byte {
	it.buf = append(it.buf[:prefixLen], key...)
	return it.buf
}

// Key and Value return bytes that are valid until the iterator moves.
func (it *Iter) Key() []byte   { return it.it.Key()[prefixLen:] }
func (it *Iter) Value() []byte { return it.it.Value() }

// Close releases the iterator and returns any iteration error. The caller must check the error, because a failed iteration looks
// like a finished iteration, and would silently skip data.
func (it *Iter) Close() error {
	err := it.it.Error()
	return errors.Join(err, it.it.Close())
}
