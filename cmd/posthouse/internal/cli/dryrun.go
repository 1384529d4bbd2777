package cli

import (
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/model"
)

// confirmLimits asks the user to confirm a change of limits that drops messages or removes the subscription.
// It returns nil if the change may go ahead.
func confirmLimits(cmd *cobra.Command, p admin.LimitsPreview) error {
	var messages, bytes uint64
	for _, amount := range p.Drops {
		messages, bytes = messages+amount.Messages, bytes+amount.Bytes
	}
	var effect string
	switch {
	case p.Expires:
		effect = fmt.Sprintf("removes %s, which has had no subscriber for %s", human.Escape(p.Name),
			model.FormatDuration(p.After.ExpiresAfter()))
	case messages > 0:
		effect = fmt.Sprintf("drops %s (%s) of %s", human.Plural(messages, "message"), config.FormatSize(int64(bytes)),
			human.Escape(p.Name))
	default:
		return nil
	}
	if err := confirm(cmd, "This change "+effect+". Continue?"); err != nil {
		return fmt.Errorf("this change %s: %w", effect, err)
	}
	return nil
}

// printLimitsPreview prints the effect of a change of limits.
func printLimitsPreview(w io.Writer, p admin.LimitsPreview) {
	fmt.Fprintf(w, "%s (dry run)\n", p.Name)
	t := newTable(w, "  current limits", limitsText(p.Before))
	t.row("  new limits", limitsText(p.After))
	if p.Expires {
		t.row("  would remove", "the subscription, which has had no subscriber for "+model.FormatDuration(p.After.ExpiresAfter()))
		t.flush()
		return
	}
	if len(p.Drops) == 0 {
		t.row("  would drop", "nothing")
	}
	for _, cause := range slices.Sorted(maps.Keys(p.Drops)) {
		t.row("  would drop", fmt.Sprintf("%s, %s: %s", human.Plural(p.Drops[cause].Messages, "message"),
			config.FormatSize(int64(p.Drops[cause].Bytes)), cause))
	}
	t.flush()
}
