package main

import (
	"cmp"
	"flag"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/cobra/doc"
	"github.com/spf13/pflag"
)

var manDir = flag.String("man", "", "write the man pages to this directory")

// TestManPagesAreGeneratedFromTheHelp generates a man page for every command; deploy/packages/generate runs it with -man.
// The generator is a test so that its dependencies stay out of the binary.
func TestManPagesAreGeneratedFromTheHelp(t *testing.T) {
	dir := cmp.Or(*manDir, t.TempDir())
	root := newRoot(t.Context(), nil)
	root.DisableAutoGenTag = true
	helpToMarkdown(root)
	if err := doc.GenManTree(root, &doc.GenManHeader{Source: "Posthouse", Manual: "Posthouse Manual"}, dir); err != nil {
		t.Fatal(err)
	}
	page, err := os.ReadFile(filepath.Join(dir, "posthouse-serve.1"))
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"POSTHOUSE_AMQP_LISTEN", "\n  78  invalid configuration, ", "amqp.drain"} {
		if !strings.Contains(string(page), want) {
			t.Errorf("the page of serve lacks %q:\n%s", want, page)
		}
	}
}

// helpToMarkdown rewrites the help of cmd and its subcommands, which is plain text, as the Markdown that cobra expects.
// Indented lines keep their layout.
func helpToMarkdown(cmd *cobra.Command) {
	escape := strings.NewReplacer(`\`, `\\`, "*", `\*`, "_", `\_`, "<", `\<`, "#", `\#`, "[", `\[`).Replace
	var b strings.Builder
	inBlock := false
	for line := range strings.SplitSeq(cmp.Or(cmd.Long, cmd.Short)+"\n", "\n") {
		if indented := strings.HasPrefix(line, "  "); indented != inBlock {
			inBlock = indented
			b.WriteString(map[bool]string{true: "\n```\n", false: "```\n\n"}[inBlock])
		}
		if !inBlock {
			line = escape(line)
		}
		b.WriteString(line + "\n")
	}
	cmd.Long = b.String()
	cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
		_, usage := pflag.UnquoteUsage(f)
		f.Usage = escape(usage)
	})
	for _, sub := range cmd.Commands() {
		helpToMarkdown(sub)
	}
}
