// Package stored reads one whole message of a backlog through the admin API. Both the command line and the web console use this
// package.
//
// A message can be larger than a node's memory, so the message is read as a stream. The parts that must be decoded in memory are
// bounded by a limit that the caller chooses.
package stored

import (
	"context"
	"encoding/base64"
	"io"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// Info describes a stored message.
type Info struct {
	Seq     uint64    `json:"seq"`
	Address string    `json:"address,omitempty"` // the published address, if the subscription has a wildcard
	Stored  time.Time `json:"stored"`
	Size    uint64    `json:"size"` // the size of the encoded message, in bytes
	admin.DropInfo
}

// Reader reads the AMQP encoding of a message. It does not affect the message's delivery.
type Reader struct {
	Info
	ctx      context.Context
	api      *admin.Client
	ref      admin.SubscriptionRef
	dropped  bool
	fetched  uint64 // the number of bytes fetched so far
	buffered []byte // fetched, and not yet read
}

// Open starts to read the message with sequence number seq from the backlog or, if dropped is set, from the recoverable drops.
// Open and Read fail with admin.ErrNotFound if the message is not there, or has been removed meanwhile. ctx also applies to Read.
func Open(ctx context.Context, api *admin.Client, ref admin.SubscriptionRef, seq uint64, dropped bool) (*Reader, error) {
	r := &Reader{Seq: seq, ctx: ctx, api: api, ref: ref, dropped: dropped}
	if err := r.fetch(); err != nil {
		return nil, err
	}
	return r, nil
}

func (r *Reader) fetch() error {
	page, err := r.api.Export(r.ctx, admin.ExportRequest{SubscriptionRef: r.ref, At: r.Seq, Offset: r.fetched, Count: 1, Dropped: r.dropped})
	if err != nil {
		return err
	}
	if len(page.Parts) == 0 || page.Parts[0].Seq != r.Seq {
		if r.dropped {
			return admin.Errorf(admin.ErrNotFound, "message %d is not among the recoverable drops of %s", r.Seq, r.ref.Name)
		}
		return admin.Errorf(admin.ErrNotFound, "message %d is not in the backlog of %s: it was acknowledged or dropped, or never existed",
			r.Seq, r.ref.Name)
	}
	part := page.Parts[0]
	r.Info = Info{Seq: part.Seq, Address: part.Address, Stored: part.Stored, Size: part.Size, DropInfo: part.DropInfo}
	r.buffered, err = base64.StdEncoding.DecodeString(part.Data)
	r.fetched += uint64(len(r.buffered))
	return err
}

// Read implements io.Reader.
func (r *Reader) Read(b []byte) (int, error) {
	if len(r.buffered) == 0 {
		if r.fetched >= r.Size {
			return 0, io.EOF
		}
		if err := r.fetch(); err != nil {
			return 0, err
		}
	}
	n := copy(b, r.buffered)
	r.buffered = r.buffered[n:]
	return n, nil
}
