package transport

import (
	"bufio"
	"encoding/binary"
	"encoding/gob"
	"errors"
	"fmt"
	"io"
	"net"

	hraft "github.com/hashicorp/raft"
)

// rpcConn carries hashicorp/raft's RPCs on a stream, one at a time:
//
//	request:  an rpcRequest, then the Data of each appended entry as length u32 (big endian) and bytes
//	response: an rpcResponse
//
// The two structs are encoded with gob. Entry data is sent outside the structs, so that the receiver reads the data straight into
// the final buffer. The library's own transport grows that buffer in steps, which was measured at a sixth of the CPU time.
type rpcConn struct {
	net.Conn
	r   *bufio.Reader
	w   *bufio.Writer
	dec *gob.Decoder
	enc *gob.Encoder
}

// rpcRequest has exactly one field set.
type rpcRequest struct {
	Append     *hraft.AppendEntriesRequest
	Vote       *hraft.RequestVoteRequest
	PreVote    *hraft.RequestPreVoteRequest
	Snapshot   *hraft.InstallSnapshotRequest
	TimeoutNow *hraft.TimeoutNowRequest
}

// rpcResponse has either Error, or the field that matches the request.
type rpcResponse struct {
	Error      string
	Append     hraft.AppendEntriesResponse
	Vote       hraft.RequestVoteResponse
	PreVote    hraft.RequestPreVoteResponse
	Snapshot   hraft.InstallSnapshotResponse
	TimeoutNow hraft.TimeoutNowResponse
	Reach      Reach // only in response to a heartbeat
}

// Reach describes how well a follower's node can reach the other members, judged by its status polls. The leader uses Reach to
// decide whether a follower would be a better leader (raft/reach.go). The transport only carries the value.
type Reach struct {
	// Lost counts the members that have not responded for membership.StallTimeout.
	Lost int
	// Unsteady counts the members whose contact was interrupted at any time in the last membership.StallTimeout. A fault begins
	// and ends at slightly different times on each stream, so a prospective leader is judged by this higher number instead of
	// Lost.
	Unsteady int
	// CanLead means that the replica has caught up and has disk space.
	CanLead bool
}

const (
	rpcBufferBytes = 16 << 10 // one TLS record; larger reads and writes bypass the buffers
	// maxEntryBytes bounds the allocation that a length on the wire can cause. Commands are far smaller.
	maxEntryBytes = 256 << 20
)

var errRPC = errors.New("invalid Raft RPC")

func newRPCConn(c net.Conn) *rpcConn {
	r, w := bufio.NewReaderSize(c, rpcBufferBytes), bufio.NewWriterSize(c, rpcBufferBytes)
	// The gob decoder does not read ahead into the entry data that follows a request, because r is an io.ByteReader.
	return &rpcConn{Conn: c, r: r, w: w, dec: gob.NewDecoder(r), enc: gob.NewEncoder(w)}
}

// call sends a request and reads its response. It does not modify the request.
func (c *rpcConn) call(req rpcRequest) (resp rpcResponse, err error) {
	var entries []*hraft.Log
	if req.Append != nil {
		// Encode copies of the request and its entries, without the data. The originals belong to Raft.
		head := *req.Append
		entries = head.Entries
		head.Entries = make([]*hraft.Log, len(entries))
		req.Append = &head
		for i, e := range entries {
			withoutData := *e
			withoutData.Data = nil
			head.Entries[i] = &withoutData
		}
	}
	if err := c.enc.Encode(&req); err != nil {
		return resp, err
	}
	for _, e := range entries {
		// Write errors can be ignored here, because Flush reports them below.
		_, _ = c.w.Write(binary.BigEndian.AppendUint32(c.w.AvailableBuffer(), uint32(len(e.Data))))
		_, _ = c.w.Write(e.Data)
	}
	if err := c.w.Flush(); err != nil {
		return resp, err
	}
	err = c.dec.Decode(&resp)
	return resp, err
}

// readRequest returns the next request as a value for hraft.RPC.Command.
func (c *rpcConn) readRequest() (any, error) {
	var req rpcRequest
	switch err := c.dec.Decode(&req); {
	case err != nil:
		return nil, err
	case req.Append != nil:
		return req.Append, c.readEntryData(req.Append.Entries)
	case req.Vote != nil:
		return req.Vote, nil
	case req.PreVote != nil:
		return req.PreVote, nil
	case req.Snapshot != nil:
		return req.Snapshot, nil
	case req.TimeoutNow != nil:
		return req.TimeoutNow, nil
	}
	return nil, fmt.Errorf("%w: unknown request", errRPC)
}

func (c *rpcConn) readEntryData(entries []*hraft.Log) error {
	var length [4]byte
	for _, e := range entries {
		if _, err := io.ReadFull(c.r, length[:]); err != nil {
			return err
		}
		n := binary.BigEndian.Uint32(length[:])
		if n > maxEntryBytes {
			return fmt.Errorf("%w: entry %d has %d bytes", errRPC, e.Index, n)
		}
		e.Data = make([]byte, n)
		if _, err := io.ReadFull(c.r, e.Data); err != nil {
			return err
		}
	}
	return nil
}

func (c *rpcConn) writeResponse(r hraft.RPCResponse, own Reach) error {
	resp := rpcResponse{Reach: own}
	switch v := r.Response.(type) {
	case *hraft.AppendEntriesResponse:
		resp.Append = *v
	case *hraft.RequestVoteResponse:
		resp.Vote = *v
	case *hraft.RequestPreVoteResponse:
		resp.PreVote = *v
	case *hraft.InstallSnapshotResponse:
		resp.Snapshot = *v
	case *hraft.TimeoutNowResponse:
		resp.TimeoutNow = *v
	}
	if r.Error != nil {
		resp = rpcResponse{Error: r.Error.Error()}
	}
	if err := c.enc.Encode(&resp); err != nil {
		return err
	}
	return c.w.Flush()
}
