package cli

import (
	"context"
	"io"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// ratedLink is a link with its measured rate.
type ratedLink struct {
	admin.Link
	Rate *float64 `json:"rate,omitempty"` // deliveries per second
}

func newLink(c *common) *cobra.Command {
	link := &cobra.Command{Use: "link", Aliases: []string{"links"}, Short: "List client links", Example: "  posthouse link ls",
		RunE: OnlyHelp}
	link.AddCommand(newLinkList(c))
	return link
}

func newLinkList(c *common) *cobra.Command {
	l := listing{common: c}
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
			all, missing, err := l.links(cmd)
			if err != nil {
				return err
			}
			if stalled {
				all = slices.DeleteFunc(all, func(r ratedLink) bool { return r.Stalled == nil })
			}
			if c.output == "json" {
				err = printJSON(cmd.OutOrStdout(), all)
			} else {
				err = printLinks(cmd.OutOrStdout(), all)
			}
			if err != nil {
				return err
			}
			return missingNodes(missing)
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

func keyOf(l *admin.Link) linkKey { return linkKey{l.Connection, l.Session, l.Handle, l.Since} }

// links lists the links. It lists them a second time to compute rates, unless --rate is 0.
func (l *listing) links(cmd *cobra.Command) (all []ratedLink, missing []admin.Unreachable, err error) {
	all = []ratedLink{}
	first, began, missing, err := getLinks(cmd.Context(), l)
	if err != nil {
		return nil, nil, err
	}
	for _, link := range first {
		all = append(all, ratedLink{Link: link})
	}
	if len(all) == 0 || !l.waitInterval(cmd.Context()) {
		return all, missing, nil
	}
	second, again, _, err := getLinks(cmd.Context(), l)
	if err != nil {
		return nil, nil, err
	}
	now := map[linkKey]*admin.Link{}
	for i := range second {
		now[keyOf(&second[i])] = &second[i]
	}
	seconds := again.Sub(began).Seconds()
	for i := range all {
		before := &all[i].Link
		if link := now[keyOf(before)]; link != nil {
			r := rate(before.Deliveries, link.Deliveries, seconds)
			all[i] = ratedLink{*link, &r}
		}
	}
	return all, missing, nil
}

func getLinks(ctx context.Context, l *listing) (all []admin.Link, at time.Time, missing []admin.Unreachable, err error) {
	at = time.Now()
	missing, err = l.pages(func(request admin.ListConnectionsRequest) (int, string, []admin.Unreachable, error) {
		page, err := l.admin.Links(ctx, admin.ListLinksRequest{ListConnectionsRequest: request, Connection: l.connection})
		all = append(all, page.Links...)
		return len(page.Links), page.Next, page.Unreachable, err
	})
	return all, at, missing, err
}

func printLinks(w io.Writer, all []ratedLink) error {
	t := newTable(w, "CONNECTION", "USER", "ROLE", "ADDRESS", "SUBSCRIPTION", "NAME", "SETTLES", "CREDIT", "WINDOW", "WAITING",
		"BACKLOG", "UNSETTLED", "DELIVERIES", "RATE", "DROPPED", "STALLED")
	for _, l := range all {
		address, rate, stalled := l.Address, "", ""
		if address == "" {
			address = "(any)"
		}
		if l.Rate != nil {
			rate = strconv.FormatFloat(*l.Rate, 'f', 0, 64) + "/s"
		}
		if l.Stalled != nil {
			stalled = "for " + ago(l.Stalled.Since) + ": " + l.Stalled.Reason
		}
		t.row(l.Connection, l.User, l.Role, address, l.Subscription, l.Name, l.SndSettleMode+", "+l.RcvSettleMode,
			thousands(uint64(l.Credit)), thousands(uint64(l.Window)),
			thousands(l.Waiting+l.Queued), thousands(l.Backlog), thousands(l.Unsettled), thousands(l.Deliveries), rate, thousands(l.Dropped), stalled)
	}
	return t.flush()
}
