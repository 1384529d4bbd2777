package raft

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/posthouse/posthouse/storage"
)

// Checksums cannot reveal that a replica has computed a different state than the other replicas. So the replicas compare hashes
// of their states, in rounds:
//
//  1. The leader proposes a log entry, called a comparison, that has no hashes yet.
//  2. Each replica that applies the comparison hashes its state as of that entry, in the background, and reports the hash in its
//     status.
//  3. The leader proposes the comparison again, with the hashes and the verdict, which lists the replicas that differ. The leader
//     repeats this step if a hash arrives late.
//
// A replica has no hash if it has restarted since the entry, has skipped the entry by installing a snapshot, or was interrupted
// while hashing. A missing hash is not a mismatch: the leader starts another round.
//
// The verdict is replicated state, and so survives restarts. The verdict names replicas by ID, so a new copy on the same node is
// not affected. A replica that differs avoids leading, but still votes and keeps its data. It is not discarded and copied again
// like a damaged replica, because two nodes with the same new bug could then outvote and erase the only correct copy.

// comparisonKey is the state key of the latest comparison, which is stored as JSON.
var comparisonKey = []byte{0, 3}

const (
	compareCheckInterval = time.Second
	// hashStartTimeout is how long the leader delays a verdict for a live replica that has not begun hashing. It is also the
	// minimum time before a round is repeated, unless the operator requests a round.
	hashStartTimeout = 10 * time.Second
)

// comparison is the replicated record of a round. It is immutable.
type comparison struct {
	Round int64 // the elapsed time at which the round began; 0 before the first round
	// Request is Roster.Compare at the start of the round. A higher value in the Roster means that an operator wants a new round.
	Request uint64            `json:",omitempty"`
	Hashes  map[string]string `json:",omitempty"` // by replica; empty until the verdict

	// The latest verdict. A new round carries over the previous verdict until the leader reaches a new verdict.
	Finished int64    `json:",omitempty"` // in Unix milliseconds
	Differs  []string `json:",omitempty"` // the IDs of the replicas that differ, sorted
}

// minorityReplicas returns the replicas whose hash lacks a majority.
//
// A replica that differed in the previous verdict gets only half a vote. Otherwise, with one of three replicas down, it would tie
// with the correct replica, and both would be marked as different. A replica that differed before and has no hash in this round
// stays in the result.
func minorityReplicas(hashes map[string]string, differedBefore []string) (differs []string) {
	votes, total := map[string]int{}, 0
	for replica, hash := range hashes {
		weight := 2
		if slices.Contains(differedBefore, replica) {
			weight = 1
		}
		votes[hash] += weight
		total += weight
	}
	for replica, hash := range hashes {
		if 2*votes[hash] <= total {
			differs = append(differs, replica)
		}
	}
	for _, replica := range differedBefore {
		if hashes[replica] == "" {
			differs = append(differs, replica)
		}
	}
	slices.Sort(differs)
	return differs
}

// comparer hashes this replica's state for comparisons, and runs the rounds while the replica leads.
type comparer struct {
	group   *Group
	writing atomic.Bool // a comparison has been proposed, and is not applied yet

	mu      sync.Mutex
	latest  comparison // the last comparison applied
	hashing *hashJob   // the job for latest.Round, or nil
}

// hashJob hashes the state for one round. comparer.mu guards the fields.
type hashJob struct {
	cancel  context.CancelFunc
	running bool
	read    int64
	hash    string
}

// set decodes a comparison into c.latest, and cancels the hashing for any other round.
func (c *comparer) set(data []byte) error {
	var next comparison
	if err := json.Unmarshal(data, &next); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.hashing != nil && next.Round != c.latest.Round {
		c.hashing.cancel()
		c.hashing = nil
	}
	c.latest = next
	return nil
}

// comparer.applied is called after a comparison has been written to the state, and before the next entry is applied. If the
// comparison starts a round, the method begins to hash the state.
func (c *comparer) applied() {
	g := c.group
	c.mu.Lock()
	startsRound := len(c.latest.Hashes) == 0
	c.mu.Unlock()
	isOffline := g.instance() == nil // Raft is not running, for example while Recover applies the log
	if !startsRound || isOffline {
		return
	}
	export, err := g.state.StartExport()
	if err != nil {
		return // the state is being closed or replaced
	}
	ctx, cancel := context.WithCancel(g.ctx)
	job := &hashJob{cancel: cancel, running: true}
	c.mu.Lock()
	c.hashing = job
	c.mu.Unlock()
	g.wg.Go(func() { c.hash(ctx, job, export) })
}

// hash runs a job, and closes export.
func (c *comparer) hash(ctx context.Context, job *hashJob, export *storage.Export) {
	defer job.cancel()
	hash, err := export.Hash(ctx, func(read int64) {
		c.mu.Lock()
		defer c.mu.Unlock()
		job.read = read
	})
	if err := errors.Join(err, export.Close()); err != nil {
		c.group.logger.Debug("a comparison of the replicas was interrupted", "error", err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	job.hash = hash
	job.running = false
}

// status returns this replica's progress and result in the latest round.
func (c *comparer) status() ComparisonStatus {
	self := c.group.Replica()
	c.mu.Lock()
	defer c.mu.Unlock()
	s := ComparisonStatus{
		Round: c.latest.Round, Request: c.latest.Request, Finished: c.latest.Finished,
		Judged: c.latest.Hashes[self] != "", Differs: slices.Contains(c.latest.Differs, self),
	}
	if job := c.hashing; job != nil {
		s.Hashing = job.running
		s.Read = job.read
		s.Hash = job.hash
	}
	return s
}

// check takes the next step of a comparison, if this replica leads.
func (c *comparer) check() {
	g := c.group
	epoch := g.Leadership().Epoch
	if epoch == 0 || c.writing.Load() {
		return
	}
	c.mu.Lock()
	latest := c.latest
	c.mu.Unlock()
	reports := g.Reports()
	age := millis(g.Now() - latest.Round)
	seen := surveyRound(latest, reports)

	request := g.node.roster.current().Compare
	hasSchedule := g.cfg.CompareInterval > 0
	// If scheduled rounds are enabled, a round also runs after a node restarts, because its files may have changed while the node
	// was down.
	followsStart := seen.restarted && hasSchedule
	needsRepeat := (seen.interrupted || followsStart) && age >= hashStartTimeout
	isScheduled := hasSchedule && age >= g.cfg.CompareInterval
	// Start no automatic round while a disk is full. Hashing keeps obsolete files from being deleted, so a node with a full disk
	// would interrupt the hashing every time.
	isDue := (needsRepeat || isScheduled) && !seen.fullDisk
	isRequested := request > latest.Request
	hasNewHashes := !maps.Equal(seen.hashes, latest.Hashes)
	switch {
	case seen.hashing || (seen.awaitsHash && age < hashStartTimeout):
		// Wait for the missing hash. With only two of three hashes, a mismatch would also mark the correct replica as different.
	case hasNewHashes && len(seen.hashes) > 1:
		c.propose(epoch, c.withVerdict(latest, seen.hashes, reports))
	case (isRequested || isDue) && seen.live > 1:
		c.propose(epoch, comparison{Round: g.Now(), Request: request, Finished: latest.Finished, Differs: latest.Differs})
	}
}

// roundSurvey is what the live replicas report about a round.
type roundSurvey struct {
	live        int
	hashes      map[string]string // by replica, including the hashes already in the round's record
	fullDisk    bool              // some replica's disk is full
	hashing     bool              // some replica is hashing
	awaitsHash  bool              // some replica has not reported a hash
	interrupted bool              // some replica has applied the round's entry, but is not hashing and has supplied no hash
	restarted   bool              // some replica has restarted since it supplied its hash
}

func surveyRound(round comparison, reports []Report) roundSurvey {
	s := roundSurvey{hashes: map[string]string{}}
	maps.Copy(s.hashes, round.Hashes)
	for _, r := range reports {
		if !r.Live {
			continue
		}
		s.live++
		s.fullDisk = s.fullDisk || r.DiskLevel == storage.SpaceFull
		switch status := r.Comparison; {
		case round.Round == 0: // there has been no round
		case status.Round != round.Round:
			s.awaitsHash = true
		case status.Hashing:
			s.hashing = true
		case status.Hash != "":
			s.hashes[r.Replica] = status.Hash
		case status.Judged:
			s.restarted = true
		default:
			s.awaitsHash = true // the replica may be about to begin hashing
			s.interrupted = true
		}
	}
	return s
}

// withVerdict returns round with the hashes and the verdict filled in. The verdict omits replicas that are no longer among the
// members. withVerdict logs the verdict if it differs from the previous one.
func (c *comparer) withVerdict(round comparison, hashes map[string]string, members []Report) comparison {
	g := c.group
	hasLeft := func(replica string) bool {
		return !slices.ContainsFunc(members, func(m Report) bool { return m.Replica == replica })
	}
	before := round.Differs
	round.Hashes = hashes
	round.Finished = g.Timeline().Wall(g.Now())
	round.Differs = slices.DeleteFunc(minorityReplicas(hashes, before), hasLeft)
	switch {
	case slices.Equal(before, round.Differs):
	case len(round.Differs) > 0:
		g.logger.Error("the replicas have different states; see `posthouse cluster status`", "differs", round.Differs, "hashes", hashes)
	default:
		g.logger.Info("the replicas have equal states again")
	}
	return round
}

// propose replicates a comparison. If that fails, a later check takes the same step again.
func (c *comparer) propose(epoch uint64, next comparison) {
	data, _ := json.Marshal(next) // strings and integers only: cannot fail
	done := func(any, error) { c.writing.Store(false) }
	c.writing.Store(true)
	if err := c.group.proposer.enqueue(&proposal{epoch: epoch, data: data, kind: entryCompare, done: done}); err != nil {
		done(nil, err)
	}
}
