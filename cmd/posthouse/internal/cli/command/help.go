package command

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
)

// FlagHelp is a command annotation whose value replaces the generated list of flags in the command's help.
const FlagHelp = "flag-help"

// flagHeading is a flag annotation whose value is the heading under which the help lists the flag.
const flagHeading = "heading"

// GroupFlags makes the help list the named flags under a heading. Headings and flags appear in the order in which the flags
// were declared, after the flags that have no heading. It panics if a flag has not been declared.
func GroupFlags(flags *pflag.FlagSet, heading string, names ...string) {
	for _, name := range names {
		if err := flags.SetAnnotation(name, flagHeading, []string{heading}); err != nil {
			panic(err)
		}
	}
}

// newOptionsTopic returns the help topic "options", which is the only page that lists the global flags.
func newOptionsTopic(global *pflag.FlagSet) *cobra.Command {
	return &cobra.Command{
		Use:   "options",
		Short: "Flags for every command: which node to use, how to log in, and the output format",
		Long: `Every command takes these flags. A flag overrides the environment variable in brackets, which overrides the current
context. "posthouse context" saves a node and a login, so that you need not repeat them.

` + flagUsages(global),
	}
}

// printUsage prints the part of the help that follows a command's description.
func printUsage(cmd *cobra.Command) error {
	w := cmd.OutOrStderr()
	if cmd.HasAvailableSubCommands() {
		fmt.Fprintf(w, "Usage:\n  %s COMMAND\n", cmd.CommandPath())
	} else {
		fmt.Fprintf(w, "Usage:\n  %s\n", cmd.UseLine())
	}
	if len(cmd.Aliases) > 0 {
		fmt.Fprintf(w, "\nAliases:\n  %s\n", cmd.NameAndAliases())
	}
	if cmd.HasExample() {
		fmt.Fprintf(w, "\nExamples:\n%s\n", cmd.Example)
	}
	printSubcommands(w, cmd)
	printFlags(w, cmd)
	fmt.Fprintln(w)
	if cmd.HasAvailableSubCommands() {
		fmt.Fprintf(w, "Use \"%s COMMAND --help\" for more about a command.\n", cmd.CommandPath())
	}
	fmt.Fprintf(w, "Use \"%s options\" for the flags of every command, such as --url, --api, --user and --output.\n", cmd.Root().Name())
	return nil
}

func printSubcommands(w io.Writer, cmd *cobra.Command) {
	previous := ""
	for _, sub := range listedSubcommands(cmd) {
		heading := "Commands"
		if len(cmd.Groups()) > 0 {
			heading = cmp.Or(sub.GroupID, "Other") + " commands"
		}
		if heading != previous {
			fmt.Fprintf(w, "\n%s:\n", heading)
			previous = heading
		}
		fmt.Fprintf(w, "  %-*s %s\n", sub.NamePadding(), sub.Name(), sub.Short)
	}
}

// listedSubcommands returns the subcommands in the order of the help: by group, with ungrouped subcommands last.
func listedSubcommands(cmd *cobra.Command) (listed []*cobra.Command) {
	ungrouped := &cobra.Group{}
	for _, group := range append(slices.Clone(cmd.Groups()), ungrouped) {
		for _, sub := range cmd.Commands() {
			if sub.GroupID == group.ID && sub.IsAvailableCommand() {
				listed = append(listed, sub)
			}
		}
	}
	return listed
}

// printFlags lists the non-global flags of cmd under their headings.
func printFlags(w io.Writer, cmd *cobra.Command) {
	const general = "Flags"
	if help := cmd.Annotations[FlagHelp]; help != "" {
		fmt.Fprintf(w, "\n%s:\n%s\n", general, help)
		return
	}
	headings := []string{general}
	groups := map[string]*pflag.FlagSet{general: {}}
	cmd.InheritedFlags() // as a side effect, this adds the parents' flags to cmd.Flags
	cmd.Flags().SortFlags = false
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		isGlobal := cmd.Root().PersistentFlags().Lookup(f.Name) == f
		if isGlobal || f.Name == "help" {
			return
		}
		heading := general
		if values := f.Annotations[flagHeading]; values != nil {
			heading = values[0]
		}
		if groups[heading] == nil {
			groups[heading] = &pflag.FlagSet{}
			headings = append(headings, heading)
		}
		groups[heading].AddFlag(f)
	})
	for _, heading := range headings {
		if groups[heading].HasAvailableFlags() {
			fmt.Fprintf(w, "\n%s:\n%s", heading, flagUsages(groups[heading]))
		}
	}
}

// flagUsages is like flags.FlagUsages, but lists a boolean flag as "--yes" instead of "--yes[=true|false]". The suffix would make
// the help too wide for a terminal.
func flagUsages(flags *pflag.FlagSet) string {
	var listed pflag.FlagSet
	flags.VisitAll(func(f *pflag.Flag) {
		copied := *f
		if f.Value.Type() == "bool" {
			copied.Value = plainBool{f.Value}
		}
		listed.AddFlag(&copied)
	})
	return listed.FlagUsages()
}

// plainBool is the value of a boolean flag that pflag lists without an argument, as it does for the type "boolfunc".
type plainBool struct{ pflag.Value }

func (plainBool) Type() string { return "boolfunc" }

// maxSuggestions limits how many commands an unknown-command error suggests, because a name such as ls exists under most
// commands.
const maxSuggestions = 3

// unknownCommand returns the error for a name that is not a subcommand of cmd.
func unknownCommand(cmd *cobra.Command, name string) error {
	// The user has more likely omitted a parent command, as in "status" for "cluster status", than misspelled the name. So look
	// for the name one level down before looking for similar spellings.
	var suggestions []string
	for _, group := range listedSubcommands(cmd) {
		if verb, _, err := group.Find([]string{name}); err == nil && verb != group {
			suggestions = append(suggestions, "`"+verb.CommandPath()+"`")
		}
	}
	if len(suggestions) == 0 {
		// Allow a smaller edit distance for short names, because two edits would turn rm into ls.
		cmd.SuggestionsMinimumDistance = min(2, len(name)-1)
		suggestions = cmd.SuggestionsFor(name)
	}
	remedy := fmt.Sprintf("`%s --help` lists them", cmd.CommandPath())
	if len(suggestions) > 0 {
		remedy = "did you mean " + strings.Join(suggestions[:min(len(suggestions), maxSuggestions)], " or ") + "?"
	}
	return exit.Usagef("unknown command %q for %q; %s", name, cmd.CommandPath(), remedy)
}
