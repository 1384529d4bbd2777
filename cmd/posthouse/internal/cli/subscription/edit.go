package subscription

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/loss"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// editFlags adds the flags that edit a subscription. read returns their request, and whether any of them was passed.
func editFlags(flags *pflag.FlagSet) (read func(admin.SubscriptionRef) (admin.EditSubscriptionRequest, bool)) {
	addresses := flags.StringArray("address", nil, "replace all addresses with this `ADDRESS`, pattern or comma-separated list")
	add := flags.StringArray("add-address", nil, "also subscribe to this `ADDRESS` or pattern")
	remove := flags.StringArray("remove-address", nil, "stop subscribing to this `ADDRESS` or pattern")
	selector := flags.String("selector", "", `replace the JMS selector; "" selects all messages`)
	shared := flags.Bool("shared", false, "let several consumers attach; messages are then no longer processed in order")
	names := []string{"address", "add-address", "remove-address", "selector", "shared"}
	command.GroupFlags(flags, "Addresses, selector and sharing", names...)
	return func(ref admin.SubscriptionRef) (admin.EditSubscriptionRequest, bool) {
		req := admin.EditSubscriptionRequest{SubscriptionRef: ref, AddAddresses: *add, RemoveAddresses: *remove}
		if flags.Changed("address") {
			req.Address = new(strings.Join(*addresses, ","))
		}
		if flags.Changed("selector") {
			req.Selector = selector
		}
		if flags.Changed("shared") {
			req.Shared = shared
		}
		return req, slices.ContainsFunc(names, flags.Changed)
	}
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
