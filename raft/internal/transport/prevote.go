package transport

// This file prevents split votes by staggering the pre-votes (the trial votes that a replica must win before it starts an
// election).
//
// All followers notice a silent leader at the same moment; see raft/election.go. If all campaigned at once, each would vote for
// itself, and the next attempt would come an election timeout later. So the followers take turns, in the order of
// Replica.CampaignRank. With the default turn of 60 ms, the voters of rank 0, 1 and 2 request pre-votes after 10, 70 and 130 ms,
// and retry a refused request after 150 ms.
//
// The turns only delay and repeat pre-votes, which change no state, so safety does not depend on the turns.

import (
	"time"

	hraft "github.com/hashicorp/raft"

	"github.com/posthouse/posthouse/storage/tick"
)

const turnsPerTimeout = 10 // a turn is 60 ms by default

// RequestPreVote sends a pre-vote request in the replica's turn, if the replica may campaign. A refused request is retried,
// because a voter refuses until it has noticed the leader's silence too.
func (t *Transport) RequestPreVote(_ hraft.ServerID, to hraft.ServerAddress, args *hraft.RequestPreVoteRequest,
	resp *hraft.RequestPreVoteResponse) error {
	t.round.Store(args)
	turn := t.cfg.HeartbeatTimeout / turnsPerTimeout
	rank := t.replica.CampaignRank(t.cfg.ID)
	ownTurn := time.Duration(rank) * turn
	// roundEnds is the earliest time at which Raft may begin another round of pre-votes, after which Raft ignores the response to
	// this request.
	roundEnds := time.Now().Add(t.cfg.HeartbeatTimeout + t.cfg.DiskAllowance())
	// pause is the time between retries. The extra half turn keeps a retry from coinciding with the start of another voter's
	// turn.
	pause := 2*turn + turn/2

	// Even rank 0 waits a little, because the other voters' last contact with the leader may have been slightly later.
	tick.Sleep(t.ctx, turn/6+ownTurn)
	for {
		if wait := t.earlierCandidateDelay(rank); wait > 0 {
			tick.Sleep(t.ctx, wait+ownTurn) // ownTurn staggers the waiting voters again, in case the earlier candidate fails.
		}
		if t.round.Load() != args || !t.replica.Campaigns(args.Term) {
			return nil // The round is obsolete. Raft treats the unmodified resp as a refusal.
		}
		sent := time.Now()
		r, err := t.campaign(to, rpcRequest{PreVote: args})
		*resp = r.PreVote
		onSlowDisks := t.cfg.DiskAllowance() > 0
		if resp.Granted {
			// Avoid a split vote. While this request was in flight, this replica may have granted a pre-vote to a candidate with
			// an earlier turn. If so, let that candidate go first.
			wait := t.earlierCandidateDelay(rank)
			if onSlowDisks && time.Since(sent) > pause {
				// The slow response suggests that the voter was syncing a vote for another candidate. Wait, because that
				// candidate's vote request or first heartbeat is then about to arrive.
				wait = max(wait, pause)
			}
			tick.Sleep(t.ctx, min(wait, time.Until(roundEnds)))
			return err
		}
		// Normally, stop retrying after an error, or when the round is about to end. Slow disks lengthen the time until the next
		// round, so in that case keep retrying until that round begins, even after an error.
		isLast := err != nil || time.Until(roundEnds) <= pause
		if resp.Term > args.Term || (isLast && !onSlowDisks) || !tick.Sleep(t.ctx, pause) {
			return err
		}
	}
}

// otherCandidate is another candidate to which this replica has granted a pre-vote.
type otherCandidate struct {
	id      string
	granted time.Time
}

// recordGrantedPreVote remembers the candidate if this replica's response r grants a pre-vote.
func (t *Transport) recordGrantedPreVote(rpc hraft.RPC, r hraft.RPCResponse) {
	request, _ := rpc.Command.(*hraft.RequestPreVoteRequest)
	if response, ok := r.Response.(*hraft.RequestPreVoteResponse); ok && response.Granted {
		t.otherCandidate.Store(&otherCandidate{id: string(request.ID), granted: time.Now()})
	}
}

// earlierCandidateDelay returns how much longer to wait for another candidate whose turn comes before rank. That candidate syncs
// its term and vote before asking for votes, which takes more than a turn on a slow disk.
func (t *Transport) earlierCandidateDelay(rank int) time.Duration {
	r := t.otherCandidate.Load()
	if r == nil || t.replica.CampaignRank(r.id) >= rank {
		return 0
	}
	return (t.cfg.HeartbeatTimeout+t.cfg.DiskAllowance())/2 - time.Since(r.granted)
}
