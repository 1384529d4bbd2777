package subscription

import (
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// search holds the flags that select messages of a backlog, for peek, dlq show and dlq requeue.
type search struct {
	env *command.Env

	at        uint64
	count     int
	selector  string
	messageID string

	subscription string // only for dead letters: the originating subscription
	own          bool   // only for dead letters: only the caller's own

	dropped bool // Only peek searches the dropped messages, with the filter below.
	filter  admin.DropFilter
}

// addFlags declares the flags. A defaultCount of 0 means all messages.
func (s *search) addFlags(cmd *cobra.Command, defaultCount int) {
	flags := cmd.Flags()
	flags.Uint64Var(&s.at, "at", 0, "sequence number to start at (default: the oldest message)")
	flags.IntVar(&s.count, "count", defaultCount, "maximum number of messages")
	flags.StringVar(&s.selector, "selector", "", command.SelectorUsage)
	cmd.PreRun = command.WarnOfSelector
	flags.StringVar(&s.messageID, "message-id", "", "only the messages with this `ID`")
	command.GroupFlags(flags, "Filters", "at", "count", "selector", "message-id")
}

// addDeadLetterFlags is addFlags for a dead-letter queue.
func (s *search) addDeadLetterFlags(cmd *cobra.Command, defaultCount int) {
	s.addFlags(cmd, defaultCount)
	cmd.Flags().StringVar(&s.subscription, "subscription", "", "only the dead letters of this subscription")
	command.GroupFlags(cmd.Flags(), "Filters", "subscription")
}

// check refuses flag values that would select every message, because such values usually come from an unset shell variable.
func (s *search) check(cmd *cobra.Command) error {
	if cmd.Flags().Changed("selector") && s.selector == "" {
		return exit.Usagef("--selector: the value is empty; give one, or omit the flag")
	}
	if cmd.Flags().Changed("count") {
		return command.AtLeast("count", s.count, 1)
	}
	return nil
}

func (s *search) isFiltered() bool {
	return s.selector != "" || s.messageID != "" || s.subscription != ""
}

// read fetches pages until it has s.count messages, or the backlog ends.
func (s *search) read(cmd *cobra.Command, ref admin.SubscriptionRef) (admin.Messages, error) {
	total := 0 // A total of 0 hides the progress bar. A filtered read can be slow, so it shows a bar with an unknown total (-1).
	if s.isFiltered() {
		total = -1
	}
	progress := output.Progress(cmd.ErrOrStderr(), total, "searching")
	defer progress.Close()
	request := admin.PeekRequest{
		SubscriptionRef: ref, Selector: s.selector, MessageID: s.messageID, DroppedBy: s.subscription, Dropped: s.dropped, DropFilter: s.filter,
		Own: s.own,
	}
	found := admin.Messages{Messages: []admin.Message{}, Next: s.at}
	for {
		request.At = found.Next
		request.Count = uint64(s.count - len(found.Messages))
		page, err := s.env.Admin.Peek(cmd.Context(), request)
		if err != nil {
			return found, err
		}
		found.Append(page)
		_ = progress.Set64(int64(found.Searched))
		if found.Next == 0 || len(found.Messages) >= s.count {
			return found, nil
		}
	}
}
