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

// Checksums cannot show that a replica has applied something else than the others. So the replicas are compared, in rounds:
//
//  1. The leader proposes a comparison without hashes.
//  2. Each replica that applies it hashes its state at that entry, in the background, and puts the hash in its status.
//  3. The leader proposes the comparison again, with the hashes and the verdict. It adds a late hash in the same way.
//
// A replica has no hash if it has restarted since, has skipped the entry with a snapshot, or was interrupted. That is no
// mismatch: the leader starts another round.
//
// The verdict is replicated state, so it outlasts restarts. It names replicas by their IDs, so a new copy is not affected.
// A replica that differs avoids leading, but votes and keeps its data. Reseeding it like a damaged one would let two nodes
// with a new bug erase the only correct copy.

// comparisonKey is the state key of the latest comparison, which is stored as JSON.
var comparisonKey = []byte{0, 3}

const (
	compareCheckInterval = time.Second
	// hashStartTimeout is how long a verdict waits for a live replica to begin hashing. A round is also not repeated
	// sooner, unless the operator asks for that.
	hashStartTimeout = 10 * time.Second
)

// comparison is the replicated record of a round. It is immutable.
type comparison struct {
	Round   int64             // the elapsed time at which it began; 0 before the first round
	Request uint64            `json:",omitempty"` // the Roster.Compare that it answers
	Hashes  map[string]string `json:",omitempty"` // by replica; empty until the verdict

	// The latest verdict. A new round keeps that of the previous one until it has its own.
	Finished int64    `json:",omitempty"` // in Unix milliseconds
	Differs  []string `json:",omitempty"` // replicas, sorted
}

// minorityReplicas returns the replicas whose hash lacks a majority. Those that differed before have half a vote, so that they do not
// discredit a correct replica while the third is down. If they have no hash, they still count as different.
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

// comparer does a replica's part in the comparisons, and runs them while the replica leads.
type comparer struct {
	group   *Group
	writing atomic.Bool // a comparison has been proposed, and is not applied yet

	mu      sync.Mutex
	latest  comparison // as applied
	hashing *hashJob   // of latest.Round, or nil
}

// hashJob hashes the state for one round. comparer.mu guards its fields.
type hashJob struct {
	cancel  context.CancelFunc
	running bool
	read    int64
	hash    string
}

// set makes an encoded comparison the latest one.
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

// applied begins to hash the state if the comparison that was just committed to it starts a round. It must be called before
// the next entry is applied.
func (c *comparer) applied() {
	g := c.group
	c.mu.Lock()
	startsRound := len(c.latest.Hashes) == 0
	c.mu.Unlock()
	isOffline := g.instance() == nil // as when Recover applies the log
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

// status returns this replica's part in the latest round.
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
	// Like the scrub, a round also follows each start: the files may have changed while the node was down.
	followsStart := seen.restarted && hasSchedule
	needsRepeat := (seen.interrupted || followsStart) && age >= hashStartTimeout
	isScheduled := hasSchedule && age >= g.cfg.CompareInterval
	// A round keeps obsolete files, and a full disk would interrupt it again and again.
	isDue := (needsRepeat || isScheduled) && !seen.fullDisk
	isRequested := request > latest.Request
	hasNewHashes := !maps.Equal(seen.hashes, latest.Hashes)
	switch {
	case seen.hashing || (seen.awaitsHash && age < hashStartTimeout):
		// With only two of three hashes, a mismatch would also blame the correct replica.
	case hasNewHashes && len(seen.hashes) > 1:
		// One hash alone proves nothing.
		c.propose(epoch, c.withVerdict(latest, seen.hashes, reports))
	case (isRequested || isDue) && seen.live > 1:
		// A replica that is alone has nothing to be compared with.
		c.propose(epoch, comparison{Round: g.Now(), Request: request, Finished: latest.Finished, Differs: latest.Differs})
	}
}

// roundSurvey is what the live replicas report about a round.
type roundSurvey struct {
	live        int
	hashes      map[string]string // including those that are recorded
	fullDisk    bool              // some replica has one
	hashing     bool              // some replica is hashing
	awaitsHash  bool              // some replica has not reported a hash
	interrupted bool              // some replica has passed the round's entry without getting a hash
	restarted   bool              // some replica has forgotten a hash that is recorded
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
			s.awaitsHash = true // it may be about to begin
			s.interrupted = true
		}
	}
	return s
}

// withVerdict returns a round with its verdict, and logs a change of the verdict.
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
