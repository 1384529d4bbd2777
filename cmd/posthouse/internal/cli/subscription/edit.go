package subscription

import (
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// editFlags holds the flags of subscription set that change something other than limits.
type editFlags struct {
	addresses, added, removed []string
	selector, newOwner        string
	shared                    bool
}

var editFlagNames = []string{"address", "add-address", "remove-address", "selector", "shared", "new-owner"}

// add declares the flags, and extends the help of cmd.
func (e *editFlags) add(cmd *cobra.Command) {
	cmd.Short = "Change a subscription's limits, addresses, selector, sharing or owner"
	cmd.Long += `

A change of the addresses or the selector applies only to later messages. The backlog stays, and consumers keep running,
even if they still request the old addresses or selector. All addresses must be in the subscription's namespace. --shared
cannot be undone.

--new-owner hands the subscription and its backlog over to another user, for an application whose login has changed.`
	cmd.Example += "\n  posthouse subscription set billing --add-address orders.refunded\n  posthouse subscription set billing --shared"
	flags := cmd.Flags()
	flags.StringArrayVar(&e.addresses, "address", nil, "replace all addresses with this `ADDRESS`, pattern or comma-separated list")
	flags.StringArrayVar(&e.added, "add-address", nil, "also subscribe to this `ADDRESS` or pattern")
	flags.StringArrayVar(&e.removed, "remove-address", nil, "stop subscribing to this `ADDRESS` or pattern")
	flags.StringVar(&e.selector, "selector", "", `replace the JMS selector; "" selects all messages`)
	flags.BoolVar(&e.shared, "shared", false, "let several consumers attach; messages are then no longer processed in order")
	flags.StringVar(&e.newOwner, "new-owner", "", "hand the subscription over to this `USER`; it must have no consumer")
	command.GroupFlags(flags, "Addresses, selector, sharing and owner", editFlagNames...)
}

func (e *editFlags) request(cmd *cobra.Command, ref admin.SubscriptionRef) admin.EditSubscriptionRequest {
	req := admin.EditSubscriptionRequest{SubscriptionRef: ref, AddAddresses: e.added, RemoveAddresses: e.removed, NewOwner: e.newOwner}
	if cmd.Flags().Changed("address") {
		req.Address = new(strings.Join(e.addresses, ","))
	}
	if cmd.Flags().Changed("selector") {
		req.Selector = &e.selector
	}
	if cmd.Flags().Changed("shared") {
		req.Shared = &e.shared
	}
	return req
}

func runEdit(cmd *cobra.Command, env *command.Env, confirm *command.Confirmation, req admin.EditSubscriptionRequest) error {
	if ok, err := confirm.Proceed(func() (command.Preview, error) {
		dryRun := req
		dryRun.DryRun = true
		edit, err := env.Admin.EditSubscription(cmd.Context(), dryRun)
		return command.Preview{Losses: loss.OfEdit(edit), Print: func() error { return output.Print(env.Out, edit, printEdit) }}, err
	}); !ok {
		return err
	}
	edit, err := env.Admin.EditSubscription(cmd.Context(), req)
	if err != nil {
		return err
	}
	return output.Print(env.Out, edit, printEdit)
}

func printEdit(w io.Writer, edit admin.SubscriptionEdit) {
	state := "changed"
	if len(edit.Changes) == 0 {
		state = "unchanged"
	} else if edit.DryRun {
		state = "would change (dry run)"
	}
	fmt.Fprintln(w, human.Escape(edit.Name), state)
	for _, c := range edit.Changes {
		fmt.Fprintf(w, "  %s: %s -> %s\n", c.Name, human.Escape(output.OrNone(c.From)), human.Escape(output.OrNone(c.To)))
	}
	if edit.Warning != "" {
		fmt.Fprintln(w, "warning:", human.Escape(edit.Warning))
	}
	for _, text := range loss.OfEdit(edit) {
		fmt.Fprintln(w, "warning: this", human.Escape(text))
	}
}
