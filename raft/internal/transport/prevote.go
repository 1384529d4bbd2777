package transport

// All followers notice a silent leader at the same moment; see raft/election.go. If they campaigned at once, each would
// vote for itself, and the next attempt would come an election timeout later. So they take turns. The turns only delay
// and repeat pre-votes, which change no state, so safety does not depend on them.

import (
	"time"

	hraft "github.com/hashicorp/raft"
)

const (
	turnsPerTimeout = 10 // a turn is 60 ms by default, which must exceed the time for a request to arrive
	preVoteAttempts = 3
)

// RequestPreVote sends a pre-vote request in the replica's turn, if it may campaign. It repeats a refused request,
// because a voter refuses until it has noticed the leader's silence itself.
func (t *Transport) RequestPreVote(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.RequestPreVoteRequest,
	resp *hraft.RequestPreVoteResponse) error {
	turn := t.cfg.HeartbeatTimeout / turnsPerTimeout
	place, _ := t.replica.Turn(args.Term)
	// Even the first waits a little, since the others' last contact with the leader may have been slightly later.
	delay := turn/6 + time.Duration(place)*turn
	for range preVoteAttempts {
		t.sleep(delay)
		t.sleep(t.rivalsTime())
		if _, campaigning := t.replica.Turn(args.Term); !campaigning {
			return nil // resp is a refusal
		}
		r, err := t.campaign(to, rpcRequest{PreVote: args})
		*resp = r.PreVote
		if err != nil || resp.Granted || resp.Term > args.Term {
			return err
		}
		// Half a turn more keeps the repetition away from the start of another voter's turn.
		delay = 2*turn + turn/2
	}
	return nil
}

// notePreVote records a response of this replica, if it grants a pre-vote.
func (t *Transport) notePreVote(r hraft.RPCResponse) {
	if preVote, ok := r.Response.(*hraft.RequestPreVoteResponse); ok && preVote.Granted {
		t.preVoted.Store(new(time.Now()))
	}
}

// rivalsTime returns how much longer to wait for a candidate that has this replica's pre-vote. That candidate syncs its
// term and its vote before it asks for votes, which takes more than a turn on a slow disk.
func (t *Transport) rivalsTime() time.Duration {
	granted := t.preVoted.Load()
	if granted == nil {
		return 0
	}
	return t.cfg.HeartbeatTimeout/2 - time.Since(*granted)
}

func (t *Transport) sleep(d time.Duration) {
	select {
	case <-time.After(d):
	case <-t.ctx.Done():
	}
}
