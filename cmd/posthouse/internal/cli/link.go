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

// ratedLink is a link with what it does in a second.
type ratedLink struct {
	admin.Link
	Rate *float64 `json:"rate,omitempty"` // deliveries in a second
}

func newLink(c *common) *cobra.Command {
	link := &cobra.Command{Use: "link", Aliases: []string{"links"}, Short: "List links of clients", Example: "  posthouse link ls", RunE: OnlyHelp}
	link.AddCommand(newLinkList(c))
	return link
}

func newLinkList(c *common) *cobra.Command {
	l := listing{common: c}
	stalled := false
	cmd := &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List links of clients at all nodes: credit, what waits, what is stalled",
		Long: `List the links of clients at all nodes, with their deliveries in a second (two looks, --rate apart). A role is the client's: a publisher
sends, a subscriber receives. STALLED says since when nothing moves that wants to, and why.
Exits with 1 if a node could not be asked; what the others have is printed all the same.`,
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
	cmd.Flags().StringVar(&l.connection, "connection", "", "links of this connection only, NODE/NUMBER")
	cmd.Flags().BoolVar(&stalled, "stalled", false, "stalled links only")
	return cmd
}

// place is what tells a link from all others for as long as it lives.
type place struct {
	connection string
	session    uint16
	handle     uint32
	since      time.Time
}

func placeOf(l *admin.Link) place { return place{l.Connection, l.Session, l.Handle, l.Since} }

// links lists them twice, if rates are wanted.
func (l *listing) links(cmd *cobra.Command) (all []ratedLink, missing []admin.Unreachable, err error) {
	all = []ratedLink{}
	first, began, missing, err := getLinks(cmd.Context(), l)
	if err != nil {
		return nil, nil, err
	}
	for _, link := range first {
		all = append(all, ratedLink{Link: link})
	}
	if len(all) == 0 || !l.pause(cmd.Context()) {
		return all, missing, nil
	}
	second, again, _, err := getLinks(cmd.Context(), l)
	if err != nil {
		return nil, nil, err
	}
	now := map[place]*admin.Link{}
	for i := range second {
		now[placeOf(&second[i])] = &second[i]
	}
	seconds := again.Sub(began).Seconds()
	for i := range all {
		before := &all[i].Link
		if link := now[placeOf(before)]; link != nil {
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
	t := newTable(w, "CONNECTION", "USER", "ROLE", "ADDRESS", "SUBSCRIPTION", "NAME", "SETTLES", "CREDIT", "WINDOW", "WAITING", "BACKLOG", "UNSETTLED", "DELIVERIES", "RATE", "DROPPED", "STALLED")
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
		t.row(l.Connection, l.User, l.Role, address, l.Subscription, l.Name, l.SndSettleMode+", "+l.RcvSettleMode, thousands(uint64(l.Credit)), thousands(uint64(l.Window)),
			thousands(l.Waiting+l.Queued), thousands(l.Backlog), thousands(l.Unsettled), thousands(l.Deliveries), rate, thousands(l.Dropped), stalled)
	}
	return t.flush()
}
