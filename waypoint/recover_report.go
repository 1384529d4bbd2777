package waypoint

import (
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/posthouse/posthouse/router/common/loglimit"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/storage"
	"github.com/posthouse/posthouse/waypoint/internal/meta"
)

// Summary describes the contents of a data directory.
type Summary struct {
	Shards        int `json:"shards"`
	Subscriptions int `json:"subscriptions"`
	Queues        int `json:"queues"`
	Users         int `json:"users"`
	// Messages and Bytes are the sums over Backlogs, so a message counts once for each backlog that contains the message.
	Messages uint64 `json:"messages"`
	Bytes    uint64 `json:"bytes"`
	// Backlogs lists all subscriptions and queues that are not deleted, in the order of their shards.
	Backlogs []Backlog `json:"backlogs,omitempty"`
}

// Backlog describes the unacknowledged messages of a subscription or queue.
type Backlog struct {
	ID       uint64 `json:"id"`
	Name     string `json:"name"`
	Owner    string `json:"owner"`
	Address  string `json:"address"`
	Queue    bool   `json:"queue,omitempty"`
	Messages uint64 `json:"messages"`
	Bytes    uint64 `json:"bytes"`
}

// Summarize describes the applied state of an open data directory, which must not be in use by a Waypoint. Summarize writes
// nothing, and therefore ignores log entries that are not applied yet.
func Summarize(store *storage.Store) (Summary, error) {
	state, err := openOffline(store, 0, nil, nil)
	if err != nil {
		return Summary{}, err
	}
	for _, s := range state.shards {
		if err := s.Restore(); err != nil {
			return Summary{}, fmt.Errorf("shard %d: %w", s.id, err)
		}
	}
	return state.summarize(), nil
}

func (o *offlineState) summarize() Summary {
	sum := Summary{Shards: len(o.shards)}
	sum.Users, sum.Subscriptions, sum.Queues = o.meta.Census()
	for _, s := range o.shards {
		for c := range s.Cursors() {
			if c.IsHistory() || c.Status.Removed {
				continue
			}
			c.Backlog = c.ListedBacklog()
			sum.Messages += c.Backlog.Messages
			sum.Bytes += c.Backlog.Bytes
			sum.Backlogs = append(sum.Backlogs, Backlog{
				ID: c.Sub, Name: c.Name, Owner: c.Owner, Address: c.Address, Queue: c.Owner == model.QueueOwner,
				Messages: c.Backlog.Messages, Bytes: c.Backlog.Bytes,
			})
		}
	}
	return sum
}

// RecoveryReport is the result of Recover.
type RecoveryReport struct {
	Summary           // the contents after the repairs
	Repairs  []Repair `json:"repairs,omitempty"`
	Warnings []string `json:"warnings,omitempty"` // what the operator must check
}

// Repair is a change that Recover has made to a subscription or queue, because two Raft groups disagreed about it: meta, which
// records the subscriptions, and the shard that stores the subscription's messages.
type Repair struct {
	// Action is rebuilt, recreated, removed, replaced, limits-raised or limits-capped.
	Action       string `json:"action"`
	ID           uint64 `json:"id"`
	Subscription string `json:"subscription"`
	Address      string `json:"address"`
	Messages     uint64 `json:"messages"` // the number of messages in the backlog
	Detail       string `json:"detail"`
}

// Lines returns one line of text for each repair and each warning.
func (r RecoveryReport) Lines() (lines []string) {
	for _, x := range r.Repairs {
		lines = append(lines, fmt.Sprintf("%q on %q (backlog: %d): %s", x.Subscription, x.Address, x.Messages, x.Detail))
	}
	for _, w := range r.Warnings {
		lines = append(lines, "warning: "+w)
	}
	return lines
}

func (r RecoveryReport) log(log *slog.Logger, cause model.Cause) {
	for _, x := range r.Repairs {
		log.InfoContext(loglimit.Keep(), "repaired a subscription",
			"subscription", x.Subscription, "id", x.ID, "address", x.Address, "action", x.Action,
			"backlog", x.Messages, "detail", x.Detail)
	}
	log.Info("every subscription and queue has a gap of unknown size", "cause", cause.String(),
		"subscriptions", r.Subscriptions, "queues", r.Queues)
}

// writeReport fills in r.report, once all groups are repaired. brokerRules holds the rules as they were before the recovery
// disabled them.
func (r *recovery) writeReport(repairs []meta.Repair, brokerRules []model.BrokerRule, metaWasEmpty bool, transactionsInDoubt int) error {
	r.report = RecoveryReport{Summary: r.summarize()}
	for _, x := range repairs {
		r.report.Repairs = append(r.report.Repairs, Repair{
			Action: string(x.Kind), ID: x.Sub, Subscription: x.Name, Address: x.Address, Messages: x.Messages, Detail: x.Detail,
		})
	}
	warn := func(format string, args ...any) {
		r.report.Warnings = append(r.report.Warnings, fmt.Sprintf(format, args...))
	}
	if metaWasEmpty {
		warn("the data had no users and no policy; the policy now comes from the configuration, and the users must be created again")
	}
	if r.report.Users > 0 {
		warn("later changes to users, tokens, grants and the policy are lost; repeat any revocations")
	}
	if len(brokerRules) > 0 {
		warn("%s", brokerRulesWarning(brokerRules))
	}
	if transactionsInDoubt > 0 && !r.cfg.Restored {
		warn("transactions across shards that were in progress may have taken effect only in part: %d", transactionsInDoubt)
	}
	names, err := r.overMaxAge()
	if len(names) > 0 {
		const shown = 5
		if len(names) > shown {
			names = append(names[:shown], fmt.Sprintf("and %d more", len(names)-shown))
		}
		warn("messages that are older than max-age will be dropped five minutes after the node starts, from %s; "+
			"to keep them, raise the limit before then with `posthouse subscription set NAME --max-age`, or retain-age in the policy",
			strings.Join(names, ", "))
	}
	return err
}

// brokerRulesWarning returns a warning that the recovery has disabled all broker rules, with the command that enables the
// previously enabled rules again.
func brokerRulesWarning(before []model.BrokerRule) string {
	var enabled, disabled []string
	for _, rule := range before {
		if rule.Disabled {
			disabled = append(disabled, rule.Name)
		} else {
			enabled = append(enabled, rule.Name)
		}
	}
	text := "all broker rules are disabled, so that a copy of a cluster does not take or repeat the original's messages"
	if len(enabled) > 0 {
		text += "; if this cluster replaces the original, run `posthouse broker rule enable " + strings.Join(enabled, " ") + "`"
	}
	if len(disabled) > 0 {
		text += "; disabled already: " + strings.Join(disabled, ", ")
	}
	return text
}

// overMaxAge returns the quoted names of the subscriptions and histories (hidden subscriptions that retain messages for replay)
// whose oldest message has exceeded max-age, or will exceed max-age within five minutes. Such messages survive for only five
// minutes after the node starts, because the cluster then adds its downtime to the age of every message.
func (r *recovery) overMaxAge() (names []string, err error) {
	const clockJumpDelay = 5 * time.Minute
	for _, s := range r.shards {
		for c := range s.Cursors() {
			if c.Limits.MaxAge() <= 0 || c.Status.Removed {
				continue
			}
			oldest, ok, err := s.Oldest(c.Sub)
			if err != nil {
				return nil, fmt.Errorf("shard %d: %w", s.id, err)
			}
			if ok && r.cfg.Clock().Add(clockJumpDelay).Sub(time.UnixMilli(s.timeline.Wall(oldest.Time))) > c.Limits.MaxAge() {
				names = append(names, strconv.Quote(c.Name))
			}
		}
	}
	slices.Sort(names)
	return names, nil
}
