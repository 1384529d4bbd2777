package shard

import (
	"slices"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/codec"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// This file detects duplicates among the messages that are forwarded from another cluster. The sender is called the source: a
// subscription in that cluster, which gives each message a model.Stamp with a consecutive number and a checksum. The number
// cannot identify a duplicate, because a source whose disk is rolled back or cloned reuses old numbers for new messages. The
// shard therefore keeps the checksums of each source's recent messages, in pages of checksumsPerPage.
//
// Each stamp also reports the source's floor: the number up to which all messages have left the source's backlog. Checksums at or
// below the floor are freed. But a message with a delivery delay can hold the floor back while millions of later messages are
// forwarded, so the number of checksums is also bounded. Evicting a checksum too early can cause a duplicate, but never a loss.
//
// The pages are charged to the source's user, and a message that may need a new page must first reserve memory in the
// SourceTable. The oldest message in the source's backlog (number floor+1) is exempt, so that a source can still send one message
// at a time when the table is full. One page is charged in advance for that message.
//
// For example, a source with 1,000 unsettled messages may keep 4,096 + 2 × 1,000 = 6,096 checksums. That rounds up to 96 pages,
// or 54 KiB.

const (
	checksumsPerPage  = 64
	checksumPageBytes = 8*checksumsPerPage + 64 // estimated memory use

	// A source may keep spareChecksums checksums, plus two for each message that it has in flight (model.Stamp.Unsettled), but at
	// most maxChecksums.
	spareChecksums = 4 << 10
	maxChecksums   = 128 << 10

	// notStored flags the checksum of a message that was not stored because no subscription selected it. The flag is a bit that
	// no checksum uses. The two lookups treat the flag differently:
	//
	// hasPredecessor ignores the flag, so that the source's next message to the address does not wait for the unstored message.
	// hasChecksum does not match a flagged checksum, so a resend is not taken for a duplicate, and gets another chance to be
	// stored. The source resends the message if the router has answered the first attempt with the outcome released.
	notStored = model.MaxStampValue << 1
)

// numberRange is an inclusive range of model.Stamp.Number.
type numberRange struct{ first, last uint64 }

// checksumPage holds the checksums of messages that arrived consecutively from one source.
type checksumPage struct {
	id        uint64      // seq of the page's first message
	numbers   numberRange // covers the numbers of all messages in the page
	checksums []uint64
	dirty     bool
}

// hasChecksum reports whether the stamped message is among the source's recently stored messages. It adds the number of
// comparisons to compared.
func (s *source) hasChecksum(stamp *model.Stamp, compared *int) bool {
	return slices.ContainsFunc(s.pages, func(p *checksumPage) bool {
		if stamp.Number < p.numbers.first || stamp.Number > p.numbers.last {
			return false
		}
		*compared += len(p.checksums)
		return slices.Contains(p.checksums, stamp.Checksum)
	})
}

// hasPredecessor reports whether the message's predecessor has been published. The predecessor is the earlier message to the same
// address whose checksum is stamp.After. The number of comparisons is added to compared.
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

// hasAllPages reports whether the source has reached its limit of pages, so that a new page must replace the oldest page.
func (s *source) hasAllPages(stamp *model.Stamp) bool {
	allowed := uint64(spareChecksums)
	// Only a message after the oldest in the source's backlog gets the higher limit, because only such a message reserves memory
	// for a page (see SourceTable.Find). With the higher limit, the oldest message could add a page without a reservation, and
	// the checksums of later messages would then keep that page in use.
	if isAheadOfOldest(stamp) {
		allowed = min(spareChecksums+2*stamp.Unsettled, maxChecksums)
	}
	return uint64(len(s.pages))*checksumsPerPage >= allowed
}

// chargePages updates the memory that is charged to the source's user: one page in advance for the oldest message in the source's
// backlog, plus the pages that hold later messages. The oldest message is accepted even if the table is full, so it must never
// raise the charge.
func (t *SourceTable) chargePages(s *source) {
	bytes := int64(checksumPageBytes)
	for _, p := range s.pages {
		if p.numbers.last > s.floor+1 {
			bytes += checksumPageBytes
		}
	}
	// The sum above omits the pages that hold no message after the oldest. There can be several such pages, because each retry of
	// a message adds a checksum, and the message may have been retried often before it became the oldest. So charge at least for
	// all pages that exist.
	bytes = max(bytes, int64(len(s.pages))*checksumPageBytes)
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
			// The message that needs a new page is the oldest in the source's backlog, for which only one page is charged. First
			// delete the pages that hold no later message, so that retries of this message do not accumulate pages.
			ac.deleteChecksums(s, func(p *checksumPage) bool { return p.numbers.last <= oldest })
		}
		// Evict only one page, even if the source is far above its limit. After a crash, a source reports few messages in flight,
		// which lowers the limit. But the source has yet to resend the messages that were in flight before the crash, so their
		// checksums are still needed.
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

func (ac *applyContext) deleteChecksums(s *source, matches func(*checksumPage) bool) {
	s.pages = slices.DeleteFunc(s.pages, func(p *checksumPage) bool {
		if !matches(p) {
			return false
		}
		ac.delete(keyChecksums, s.id, p.id)
		return true
	})
	if len(s.pages) < cap(s.pages)/4 {
		s.pages = append([]*checksumPage(nil), s.pages...) // free the unused capacity, which is not charged to any user
	}
}

// writeChecksums deletes the pages at or below the source's floor, updates the charge, and writes the dirty pages.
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
