package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// A source whose disk is rolled back or cloned gives old numbers to new messages. So a message is a duplicate only if
// the shard also has its checksum.
//
// The source's floor frees the checksums. But a delayed message keeps the floor down while millions of others pass, so
// their number is bounded too. To forget one too early can cause duplicates, but no loss.

const (
	checksumsPerPage  = 64
	checksumPageBytes = 8*checksumsPerPage + 64 // estimated memory use

	// A source gets spareChecksums, and twice its model.Stamp.Unsettled, up to maxChecksums.
	spareChecksums = 4 << 10
	maxChecksums   = 128 << 10

	// notStored is a bit beyond any checksum. It marks a message that no subscription has selected. The next message may
	// follow that one. But it has no duplicates, because its router may have released it.
	notStored = model.MaxStampValue << 1
)

// numberRange is an inclusive range of model.Stamp.Number.
type numberRange struct{ first, last uint64 }

// checksumPage has the checksums of messages that have come from one source in a row.
type checksumPage struct {
	id        uint64      // the seq of the first of them
	numbers   numberRange // includes all their numbers
	checksums []uint64
	dirty     bool
}

// hasChecksum reports whether this very message is among the latest that were stored. It adds its work to compared.
func (s *source) hasChecksum(stamp *model.Stamp, compared *int) bool {
	return slices.ContainsFunc(s.pages, func(p *checksumPage) bool {
		if stamp.Number < p.numbers.first || stamp.Number > p.numbers.last {
			return false
		}
		*compared += len(p.checksums)
		return slices.Contains(p.checksums, stamp.Checksum)
	})
}

// hasPredecessor reports whether the message that this one follows has been published. It adds its work to compared.
func (s *source) hasPredecessor(stamp *model.Stamp, compared *int) bool {
	for _, p := range slices.Backward(s.pages) {
		*compared += len(p.checksums)
		for _, checksum := range p.checksums {
			if checksum&^notStored == stamp.After {
				return true
			}
		}
	}
	return false
}

// hasAllPages reports whether a new page must replace the oldest.
func (s *source) hasAllPages(stamp *model.Stamp) bool {
	allowed := uint64(spareChecksums)
	// The oldest message reserves nothing, so it must not add a page that later messages could keep without reserving either.
	if isAheadOfOldest(stamp) {
		allowed = min(spareChecksums+2*stamp.Unsettled, maxChecksums)
	}
	return uint64(len(s.pages))*checksumsPerPage >= allowed
}

// chargePages updates the charge for the pages of a source. Its oldest message is never refused, and so must never raise
// the charge. The page that only this message needs is therefore always paid for, whether or not it exists.
func (t *SourceTable) chargePages(s *source) {
	bytes := int64(checksumPageBytes)
	for _, p := range s.pages {
		if p.numbers.last > s.floor+1 {
			bytes += checksumPageBytes
		}
	}
	bytes = max(bytes, int64(len(s.pages))*checksumPageBytes) // the oldest may have been tried often before it became that
	t.bytes.Add(s.user, bytes-s.pageBytes)
	s.pageBytes = bytes
}

func (s *source) addPage(id uint64, numbers numberRange) *checksumPage {
	p := &checksumPage{id: id, numbers: numbers, checksums: make([]uint64, 0, checksumsPerPage)}
	s.pages = append(s.pages, p)
	return p
}

// addChecksum records the checksum of the message that has just been published.
func (ac *applyContext) addChecksum(s *source, stamp *model.Stamp, isStored bool) {
	checksum := stamp.Checksum
	if !isStored {
		checksum |= notStored
	}
	if len(s.pages) == 0 || len(s.pages[len(s.pages)-1].checksums) == checksumsPerPage {
		if oldest := max(s.floor, stamp.Floor) + 1; stamp.Number <= oldest {
			// The oldest message has paid for one page, so its attempts must not fill one after another.
			ac.deleteChecksums(s, func(p *checksumPage) bool { return p.numbers.last <= oldest })
		}
		// Only one page goes. After a crash a source has few unsettled messages, but has yet to repeat the earlier ones.
		if s.hasAllPages(stamp) {
			oldest := s.pages[0]
			ac.deleteChecksums(s, func(p *checksumPage) bool { return p == oldest })
		}
		s.addPage(ac.m.last.seq, numberRange{stamp.Number, stamp.Number})
	}
	p := s.pages[len(s.pages)-1]
	p.numbers = numberRange{min(p.numbers.first, stamp.Number), max(p.numbers.last, stamp.Number)}
	p.checksums = append(p.checksums, checksum)
	p.dirty = true
}

func everyPage(*checksumPage) bool { return true }

// deleteChecksums deletes the pages that match.
func (ac *applyContext) deleteChecksums(s *source, matches func(*checksumPage) bool) {
	s.pages = slices.DeleteFunc(s.pages, func(p *checksumPage) bool {
		if !matches(p) {
			return false
		}
		ac.delete(keyChecksums, s.id, p.id)
		return true
	})
	if len(s.pages) < cap(s.pages)/4 {
		s.pages = append([]*checksumPage(nil), s.pages...) // no one is charged for the capacity
	}
}

// writeChecksums deletes the pages that the floor has passed, charges the others, and writes the dirty ones.
func (ac *applyContext) writeChecksums(s *source) {
	ac.deleteChecksums(s, func(p *checksumPage) bool { return p.numbers.last <= s.floor })
	ac.m.Sources.chargePages(s)
	for _, p := range s.pages {
		if p.dirty {
			p.dirty = false
			b := codec.AppendUints(append(ac.value[:0], pb.BaseVersion), p.numbers.first, p.numbers.last, uint64(len(p.checksums)))
			ac.value = codec.AppendUints(b, p.checksums...)
			ac.set(ac.value, keyChecksums, s.id, p.id)
		}
	}
}

func (t *SourceTable) restoreChecksums(s *source, id uint64, value []byte) error {
	f := openRecord(value)
	p := s.addPage(id, numberRange{f.Uint(), f.Uint()})
	t.chargePages(s)
	for range f.Count(1) {
		p.checksums = append(p.checksums, f.Uint())
	}
	return recordError(f.Finish())
}
