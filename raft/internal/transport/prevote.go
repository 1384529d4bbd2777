package transport

// All followers notice a silent leader at the same moment; see raft/election.go. If they campaigned at once, each would
// vote for itself, and the next attempt would come an election timeout later. So they take turns. The turns only delay
// and repeat pre-votes, which change no state, so safety does not depend on them.

import (
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage/tick"
)

const turnsPerTimeout = 10 // a turn is 60 ms by default

// RequestPreVote sends a pre-vote request in the replica's turn, if it may campaign. It repeats a refused request,
// because a voter refuses until it has noticed the leader's silence itself.
func (t *Transport) RequestPreVote(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.RequestPreVoteRequest,
	resp *hraft.RequestPreVoteResponse) error {
	t.round.Store(args)
	turn := t.cfg.HeartbeatTimeout / turnsPerTimeout
	rank := t.replica.CampaignRank(t.cfg.ID)
	ownTurn := time.Duration(rank) * turn
	// After this, Raft may have begun another round, and then ignores the response.
	roundEnds := time.Now().Add(t.cfg.HeartbeatTimeout + t.cfg.DiskAllowance())
	// Half a turn more keeps a repetition away from the start of another voter's turn.
	pause := 2*turn + turn/2

	// Even the first waits a little, since the others' last contact with the leader may have been slightly later.
	tick.Sleep(t.ctx, turn/6+ownTurn)
	for {
		if wait := t.earlierCandidateDelay(rank); wait > 0 {
			tick.Sleep(t.ctx, wait+ownTurn) // if the rival fails, those that have waited for it take turns again
		}
		if t.round.Load() != args || !t.replica.Campaigns(args.Term) {
			return nil // resp is a refusal
		}
		sent := time.Now()
		r, err := t.campaign(to, rpcRequest{PreVote: args})
		*resp = r.PreVote
		onSlowDisks := t.cfg.DiskAllowance() > 0
		if resp.Granted {
			// On a slow network, this request may have crossed that of a rival.
			wait := t.earlierCandidateDelay(rank)
			if onSlowDisks && time.Since(sent) > pause {
				// The voter may have been syncing a vote. That candidate's request or first heartbeat is then about to arrive.
				wait = max(wait, pause)
			}
			tick.Sleep(t.ctx, min(wait, time.Until(roundEnds)))
			return err
		}
		// On slow disks the next round is far away, so the request is repeated until then, even after an error.
		isLast := err != nil || time.Until(roundEnds) <= pause
		if resp.Term > args.Term || (isLast && !onSlowDisks) || !tick.Sleep(t.ctx, pause) {
			return err
		}
	}
}

// otherCandidate is another candidate that has this replica's pre-vote.
type otherCandidate struct {
	id      string
	granted time.Time
}

// recordGrantedPreVote records a response of this replica, if it grants a pre-vote.
func (t *Transport) recordGrantedPreVote(rpc hraft.RPC, r hraft.RPCResponse) {
	request, _ := rpc.Command.(*hraft.RequestPreVoteRequest)
	if response, ok := r.Response.(*hraft.RequestPreVoteResponse); ok && response.Granted {
		t.otherCandidate.Store(&otherCandidate{id: string(request.ID), granted: time.Now()})
	}
}

// earlierCandidateDelay returns how much longer to wait for a rival whose turn comes before place. The rival syncs its term and its
// vote before it asks for votes, which takes more than a turn on a slow disk.
func (t *Transport) earlierCandidateDelay(rank int) time.Duration {
	r := t.otherCandidate.Load()
	if r == nil || t.replica.CampaignRank(r.id) >= rank {
		return 0
	}
	return (t.cfg.HeartbeatTimeout+t.cfg.DiskAllowance())/2 - time.Since(r.granted)
}
