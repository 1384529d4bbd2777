package subscription

import (
	"fmt"
	"io"
	"maps"
	"slices"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/admin"
)

func totalDrops(p admin.LimitsPreview) (dropped admin.Amount) {
	for _, amount := range p.Drops {
		dropped.Messages += amount.Messages
		dropped.Bytes += amount.Bytes
	}
	return dropped
}

// limitsLosses describes how a change of limits removes the subscription, drops messages, or lowers a limit.
func limitsLosses(p admin.LimitsPreview) []string {
	dropped := totalDrops(p)
	lowered := p.Before.LoweredBy(p.After)
	switch {
	case p.Expires:
		return []string{fmt.Sprintf("removes %s, which has had no subscriber for %s, with %s",
			p.Name, model.FormatDuration(p.After.ExpiresAfter()), human.Plural(dropped.Messages, "message"))}
	case dropped.Messages > 0:
		size := config.FormatSize(int64(dropped.Bytes))
		return []string{fmt.Sprintf("drops %s (%s) of %s", human.Plural(dropped.Messages, "message"), size, p.Name)}
	case lowered != "":
		return []string{loss.OfLowering(p.Name, lowered)}
	}
	return nil
}

func printLimitsPreview(w io.Writer, p admin.LimitsPreview) {
	printEdit(w, admin.SubscriptionEdit{Name: p.Name, Changes: human.LimitChanges(p.Before, p.After), DryRun: true})
	if p.Expires {
		fmt.Fprintf(w, "would remove %s, which has had no subscriber for %s, with %s\n",
			human.Escape(p.Name), model.FormatDuration(p.After.ExpiresAfter()), human.Plural(totalDrops(p).Messages, "message"))
		return
	}
	if len(p.Drops) == 0 && !p.Before.StartsLastValue(p.After) {
		fmt.Fprintln(w, "would drop nothing")
	}
	for _, cause := range slices.Sorted(maps.Keys(p.Drops)) {
		dropped := p.Drops[cause]
		fmt.Fprintf(w, "would drop %s, %s: %s\n", human.Plural(dropped.Messages, "message"), config.FormatSize(int64(dropped.Bytes)), cause)
	}
	for _, text := range loss.OfReducedRetention(p) {
		fmt.Fprintln(w, "warning: this", human.Escape(text))
	}
}
