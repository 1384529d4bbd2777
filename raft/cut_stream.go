package raft

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"time"

	"github.com/posthouse/posthouse/raft/internal/stream"
	"github.com/posthouse/posthouse/storage"
)

// Node.Cut copies the state of all Raft groups as of one instant, as a backup needs. To do so, it briefly pauses every group's
// leader; cut.go describes the steps. A cut stream is the connection from the node that runs Node.Cut (the caller) to one leader.
//
// The caller sends cutHold to pause the leader, and then cutRelease to resume it. If the leader provides the export (the copy of
// the group's state), cutOpen follows, and then any number of cutChunk and cutKeepAlive requests. The stream carries one request
// at a time, so each side buffers at most one chunk, and a slow caller slows down the leader's reads. An error ends the stream,
// and the end of the stream releases the export.

type cutOp string

const (
	cutHold      cutOp = "hold"
	cutRelease   cutOp = "release"
	cutOpen      cutOp = "open"
	cutChunk     cutOp = "chunk"
	cutKeepAlive cutOp = "keep-alive"
)

const (
	// maxCutChunk is the largest chunk that the caller accepts. A chunk normally holds about 1 MiB, but is larger if it holds a
	// single large value.
	maxCutChunk = 64 << 20
	// cutStreamIdle is the idle timeout that ends the stream of a caller that has vanished. With default settings, storage has
	// already closed the export by then.
	cutStreamIdle = 2 * time.Minute
)

type cutRequest struct {
	Op     cutOp
	Export bool   `json:",omitempty"` // cutHold: the leader is to export its own replica
	Chunk  uint64 `json:",omitempty"` // cutChunk: the number of the chunk
}

type cutResponse struct {
	Term, N uint64         `json:",omitempty"` // cutHold: the position of the last command
	Header  storage.Header `json:",omitzero"`  // cutOpen
	Summary []byte         `json:",omitempty"` // cutOpen
	Size    uint32         `json:",omitempty"` // cutChunk: the number of bytes that follow the response
	Last    bool           `json:",omitempty"` // cutChunk: this is the last chunk
	Error   string         `json:",omitempty"`
	Gone    bool           `json:",omitempty"` // the error is storage.ErrExportGone
}

// cutClient is the caller's end of a cut stream.
type cutClient struct {
	conn    net.Conn
	node    string        // the node at the other end
	timeout time.Duration // the timeout of each call
}

func (c *cutClient) call(ctx context.Context, request cutRequest) (r cutResponse, err error) {
	stop := context.AfterFunc(ctx, func() { _ = c.conn.Close() })
	err = c.conn.SetDeadline(time.Now().Add(c.timeout))
	if err == nil {
		err = stream.WriteMessage(c.conn, request)
	}
	if err == nil {
		err = stream.ReadMessage(c.conn, &r)
	}
	if !stop() {
		// ctx has ended and is closing the connection, so fail the call even if the response has arrived.
		err = ctx.Err()
	}
	switch {
	case err != nil:
		return r, fmt.Errorf("no response from node %s: %w", c.node, err)
	case r.Gone:
		return r, storage.ErrExportGone
	case r.Error != "":
		return r, errors.New(r.Error)
	}
	return r, nil
}

// remoteExport reads the localExport of the node that led the group at the time of the cut.
type remoteExport struct {
	source  *cutClient
	timeout time.Duration // the timeout of the calls after cutRelease, which wait for the source's disk
	opened  cutResponse
}

func (e *remoteExport) await(ctx context.Context) (err error) {
	e.source.timeout = e.timeout
	e.opened, err = e.source.call(ctx, cutRequest{Op: cutOpen})
	return err
}

func (e *remoteExport) Node() string           { return e.source.node }
func (e *remoteExport) Header() storage.Header { return e.opened.Header }
func (e *remoteExport) Summary() []byte        { return e.opened.Summary }

func (e *remoteExport) Chunk(n uint64) (chunk []byte, last bool, err error) {
	r, err := e.source.call(context.Background(), cutRequest{Op: cutChunk, Chunk: n})
	if err != nil {
		return nil, false, err
	}
	if r.Size > maxCutChunk {
		return nil, false, fmt.Errorf("a chunk of %d bytes exceeds the limit of %d", r.Size, maxCutChunk)
	}
	chunk = make([]byte, r.Size)
	if _, err := io.ReadFull(e.source.conn, chunk); err != nil {
		return nil, false, fmt.Errorf("incomplete response from node %s: %w", e.source.node, err)
	}
	return chunk, r.Last, nil
}

func (e *remoteExport) KeepAlive() error {
	_, err := e.source.call(context.Background(), cutRequest{Op: cutKeepAlive})
	return err
}

func (e *remoteExport) Close() error {
	_ = e.source.conn.Close() // Ignore the error, because a broken connection also releases the export.
	return nil
}

// cutServer is the leader's end of a cut stream. Its methods report whether the stream can continue.
type cutServer struct {
	conn    net.Conn
	timeout time.Duration // for the next request and its response
}

func (s *cutServer) receive() (r cutRequest, ok bool) {
	if s.conn.SetDeadline(time.Now().Add(s.timeout)) != nil {
		return r, false
	}
	err := stream.ReadMessage(s.conn, &r)
	return r, err == nil
}

func (s *cutServer) respond(r cutResponse, err error) bool {
	if err != nil {
		r = cutResponse{Error: err.Error(), Gone: errors.Is(err, storage.ErrExportGone)}
	}
	return stream.WriteMessage(s.conn, r) == nil && err == nil
}

// serveExport answers the requests of a remoteExport until the stream ends.
func (s *cutServer) serveExport(ctx context.Context, e *localExport) {
	s.timeout = cutStreamIdle
	if request, ok := s.receive(); !ok || request.Op != cutOpen {
		return
	}
	err := e.await(ctx)
	if err == nil {
		err = e.group.state.Flush(ctx)
	}
	if err != nil {
		s.respond(cutResponse{}, err)
		return
	}
	for ok := s.respond(cutResponse{Header: e.Header(), Summary: e.Summary()}, nil); ok; {
		ok = s.serveRead(e)
	}
}

// serveRead answers one request for an open export.
func (s *cutServer) serveRead(e *localExport) bool {
	request, ok := s.receive()
	switch {
	case !ok:
		return false
	case request.Op == cutKeepAlive:
		return s.respond(cutResponse{}, e.KeepAlive())
	case request.Op != cutChunk:
		return s.respond(cutResponse{}, fmt.Errorf("unexpected request %q", request.Op))
	}
	chunk, last, err := e.Chunk(request.Chunk)
	if !s.respond(cutResponse{Size: uint32(len(chunk)), Last: last}, err) {
		return false
	}
	_, err = s.conn.Write(chunk)
	return err == nil
}
