package monitor

import (
	"cmp"
	"context"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// ratedLink is a link with its measured rate.
type ratedLink struct {
	admin.Link
	Rate *float64 `json:"rate,omitempty"` // deliveries per second
}

func newLink(env *command.Env) *cobra.Command {
	return command.Group(&cobra.Command{Use: "link", Aliases: []string{"links"}, Short: "List client links", Example: "  posthouse link ls"},
		newLinkList(env))
}

func newLinkList(env *command.Env) *cobra.Command {
	l := listing{Env: env}
	stalled := false
	cmd := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the client links of all nodes, with credit and stalls",
		Long: `List the client links of all nodes, with their deliveries per second, measured over --rate. ROLE is the client's role.
STALLED shows how long a link has been unable to make progress, and why.
If a node is unreachable, the command lists the others and exits with 1.`,
		Example: `  posthouse link ls --address orders
  posthouse link ls --stalled --rate 0
  posthouse link ls --user alice --output json | jq '.[] | select(.credit == 0)'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			all, err := listWithRates(cmd.Context(), &l, l.links, ratedLink.key, ratedLink.withRate)
			if err != nil {
				return err
			}
			if stalled {
				all.rows = slices.DeleteFunc(all.rows, func(r ratedLink) bool { return r.Stalled == nil })
			}
			return cmp.Or(output.Print(env.Out, all.rows, printLinks), missingNodes(all.missing))
		},
	}
	l.addFlags(cmd.Flags())
	cmd.Flags().StringVar(&l.connection, "connection", "", "only the links of this connection (NODE/NUMBER)")
	cmd.Flags().BoolVar(&stalled, "stalled", false, "only stalled links")
	return cmd
}

// linkKey identifies a link across listings.
type linkKey struct {
	connection string
	session    uint16
	handle     uint32
	since      time.Time
}

func (l ratedLink) key() linkKey { return linkKey{l.Connection, l.Session, l.Handle, l.Since} }

func (l ratedLink) withRate(before ratedLink, seconds float64) ratedLink {
	return ratedLink{l.Link, new(rate(before.Deliveries, l.Deliveries, seconds))}
}

// links lists the links, without rates.
func (l *listing) links(ctx context.Context) (page[ratedLink], error) {
	return listAll(l, func(request admin.ListConnectionsRequest) (page[ratedLink], error) {
		response, err := l.Admin.Links(ctx, admin.ListLinksRequest{ListConnectionsRequest: request, Connection: l.connection})
		p := page[ratedLink]{next: response.Next, missing: response.Unreachable}
		for _, link := range response.Links {
			p.rows = append(p.rows, ratedLink{Link: link})
		}
		return p, err
	})
}

func printLinks(w io.Writer, all []ratedLink) {
	t := output.NewTable(w, "CONNECTION", "USER", "ROLE", "ADDRESS", "SUBSCRIPTION", "NAME", "SETTLES", "CREDIT", "WINDOW", "WAITING",
		"BACKLOG", "UNSETTLED", "DELIVERIES", "RATE", "DROPPED", "STALLED")
	for _, l := range all {
		rate, stalled := "", ""
		if l.Rate != nil {
			rate = strconv.FormatFloat(*l.Rate, 'f', 0, 64) + "/s"
		}
		if l.Stalled != nil {
			stalled = "for " + output.Ago(l.Stalled.Since) + ": " + l.Stalled.Reason
		}
		t.Row(l.Connection, l.User, l.Role, cmp.Or(l.Address, "(any)"), l.Subscription, l.Name, l.SndSettleMode+", "+l.RcvSettleMode,
			human.Count(uint64(l.Credit)), human.Count(uint64(l.Window)), human.Count(l.Waiting+l.Queued), human.Count(l.Backlog),
			human.Count(l.Unsettled), human.Count(l.Deliveries), rate, human.Count(l.Dropped), stalled)
	}
	t.Flush()
}
