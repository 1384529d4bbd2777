package cli

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"

	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/command"
)

// Version is the binary's version. A release build sets Version at link time (-X). Other builds use the module version that the
// go command has recorded.
var Version string

func init() {
	if Version != "" {
		return
	}
	Version = "0.2.0-dev" // for `go run`, and a build outside a repository
	if info, ok := debug.ReadBuildInfo(); ok && strings.HasPrefix(info.Main.Version, "v") {
		Version = info.Main.Version
	}
}

func versionLine() string {
	return fmt.Sprintf("posthouse %s (%s, %s/%s)", Version, runtime.Version(), runtime.GOOS, runtime.GOARCH)
}

func versionCommands(env *command.Env) []*cobra.Command {
	return []*cobra.Command{newVersion(env)}
}

func newVersion(env *command.Env) *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		Short:   "Print the version",
		Args:    cobra.NoArgs,
		Example: "  posthouse version\n  posthouse version --output json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			info := map[string]string{"version": Version, "go": runtime.Version(), "os": runtime.GOOS, "arch": runtime.GOARCH}
			return env.Out.Printf(info, "%s\n", versionLine())
		},
	}
}
