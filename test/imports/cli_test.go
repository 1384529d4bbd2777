package imports

import (
	"path"
	"slices"
	"strings"
	"testing"
)

const cliDir = "cmd/posthouse/internal/cli"

// cliSharedPackages lists the packages that the CLI's families share, from the bottom up.
var cliSharedPackages = []string{"exit", "output", "target", "command", "offline", "clitest"}

// A package of the CLI imports only those below it. The families are all in one layer, so none imports another.
func TestCLIImportsGoOneWay(t *testing.T) {
	layerOf := func(dir string) int {
		if dir == cliDir {
			return len(cliSharedPackages) + 1
		}
		if i := slices.Index(cliSharedPackages, strings.TrimPrefix(dir, cliDir+"/")); i >= 0 {
			return i
		}
		return len(cliSharedPackages) // a family
	}
	walk(t, func(file string, imports []string) {
		if !under(file, cliDir) {
			return
		}
		layer := layerOf(path.Dir(file))
		for _, imported := range imports {
			target := strings.TrimPrefix(imported, module)
			isTestSupport := target == cliDir+"/clitest"
			if isTestSupport || (under(target, cliDir) && layerOf(target) >= layer) {
				t.Errorf("%s must not import %s", file, target)
			}
		}
	})
}
