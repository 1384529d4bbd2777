// Package imports checks the structure of the module: which package may import which, and where each library is used.
// It also checks the rules of style that no linter does.
package imports

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

const module = "github.com/posthouse/posthouse/"

// allowedImports lists the directories of this module that each component may import, besides its own subdirectories.
// A file belongs to the component with the longest matching path. Test files are exempt.
var allowedImports = map[string][]string{
	"router/amqp":              {},
	"router/endpoint":          {"router/amqp"},
	"router/websocket":         {},
	"router/common/store":      {"router/amqp", "router/common/model"},
	"router/internal/mesh":     {"router/amqp"},
	"router/internal/tunnel":   {"router/internal/syncutil"},
	"router/internal/syncutil": {},
	"router":                   {},

	// The router's components, from the bottom up. peering, edge and edgeserver do not import each other.
	"router/internal/wire":               {"router/common/model", "router/common/auth", "router/amqp", "router/endpoint", "router/common/store"},
	"router/internal/naming":             {"router/amqp", "router/endpoint", "router/common/auth", "router/common/model", "router/common/store"},
	"router/internal/content":            {"router/amqp", "router/endpoint", "router/common/store", "router/internal/wire"},
	"router/internal/forward/delivery":   forwardImports(),
	"router/internal/forward/buffer":     forwardImports("delivery"),
	"router/internal/forward/subscriber": forwardImports("buffer", "delivery"),
	"router/internal/forward/neighbor":   forwardImports("buffer", "delivery"),
	"router/internal/forward/multicast":  forwardImports("buffer", "delivery", "neighbor"),
	"router/internal/forward/table":      forwardImports("delivery", "multicast", "neighbor", "subscriber"),
	"router/internal/forward/temporary":  forwardImports("buffer", "delivery", "subscriber", "table"),
	"router/internal/forward/publisher":  forwardImports("buffer", "delivery", "neighbor", "table", "temporary"),
	"router/internal/forward":            forwardImports(),

	"router/internal/anycast": {"router/amqp", "router/endpoint", "router/common/store", "router/internal/forward", "router/internal/syncutil"},
	"router/internal/txn":     {"router/amqp", "router/endpoint", "router/common/store", "router/internal/wire", "router/internal/forward"},
	"router/internal/management": {
		"router/amqp", "router/common/auth", "router/endpoint", "router/common/model", "router/common/store", "router/internal/naming", "router/internal/wire",
	},
	"router/internal/bridge": {
		"router/common/model", "router/amqp", "router/endpoint", "router/internal/wire", "router/internal/syncutil", "router/internal/content",
	},
	"router/internal/peering": {
		"router/common/auth",
		"router/amqp", "router/endpoint", "router/common/store", "router/internal/wire", "router/internal/forward",
		"router/internal/anycast", "router/internal/mesh", "router/internal/tunnel", "router/internal/syncutil",
	},
	"router/internal/edge": {
		"router/common/model",
		"router/amqp", "router/endpoint", "router/common/store", "router/internal/wire", "router/internal/forward", "router/internal/syncutil",
		"router/common/auth",
		"router/internal/naming",
	},
	"router/internal/edgeserver": {
		"router/common/auth",
		"router/amqp", "router/endpoint", "router/common/store", "router/internal/wire", "router/internal/forward", "router/internal/syncutil",
		"router/internal/naming",
	},
	"router/internal/clients": {
		"router/amqp", "router/endpoint", "router/common/auth", "router/common/model", "router/common/store",
		"router/internal/anycast", "router/internal/bridge", "router/internal/content", "router/internal/edge", "router/internal/edgeserver",
		"router/internal/forward", "router/internal/management", "router/internal/naming", "router/internal/peering",
		"router/internal/syncutil", "router/internal/txn", "router/internal/wire",
	},

	"storage/protocol":                 {},
	"storage/logrepeat":                {},
	"storage/tick":                     {},
	"router/common/account":            {},
	"router/common/account/boundgauge": {},
	"router/common/loglimit":           {},
	"router/common/memory":             {},
	"router/common/queue":              {},
	"router/common/textfile":           {},

	"storage": {},
	"raft":    {"storage"},

	// The parts of raft, from the bottom up. None of them imports raft.
	"raft/internal/placement":  {},
	"raft/internal/membership": {"storage", "raft/internal/placement"},
	"raft/internal/stream":     {"raft/internal/membership"},
	"raft/internal/raftstore":  {"storage"},
	"raft/internal/journal":    {"storage", "raft/internal/membership", "raft/internal/raftstore"},
	"raft/internal/peerset":    {"raft/internal/membership"},
	"raft/internal/transport":  {"raft/internal/stream"},
	"raft/internal/snapshot":   {"storage", "raft/internal/raftstore", "raft/internal/stream"},

	"waypoint/internal/pb": {"router/common/model", "storage"},

	"router/common/model": {"router/amqp"},

	"router/common/auth": {"router/common/model", "router/amqp"},

	"waypoint/admin": {"router/common/model"},

	// Applications import it, so it must not bring in Pebble or Raft.
	"waypoint/client": {"router/amqp", "router/endpoint"},

	"waypoint/backup": {"raft", "storage"},

	"waypoint/rpctest": {"waypoint/internal/rpc"},

	"waypoint/internal/codec": {"router/common/model"},

	"waypoint/internal/rpc": {"waypoint/internal/codec", "router/common/model", "waypoint/internal/pb", "router/amqp"},

	"waypoint/internal/storeclient": {
		"router/common/auth", "storage",
		"router/common/model", "router/common/store", "waypoint/internal/rpc", "waypoint/internal/pb", "router/amqp",
	},

	"waypoint/internal/shard": {
		"waypoint/internal/codec", "router/common/model", "waypoint/internal/pb", "raft/clustertime", "storage",
	},

	"waypoint/internal/deadletter": {"router/amqp"},

	"waypoint/internal/loop": {"router/common/model", "waypoint/internal/rpc", "raft"},

	// Of package shard it uses only value types, such as Range.
	"waypoint/internal/dispatch": {"router/common/model", "waypoint/internal/shard"},

	"waypoint/internal/leader": {
		"waypoint/internal/dispatch", "waypoint/internal/loop", "router/common/store", "router/common/model", "router/common/auth",
		"waypoint/internal/deadletter", "waypoint/internal/shard", "waypoint/internal/rpc", "waypoint/internal/pb", "raft", "storage", "router/amqp",
	},
	// The subpackages of leader, from the top down.
	"waypoint/internal/leader/droplog":   leaderImports("batch", "ingest", "limiter", "message", "disk"),
	"waypoint/internal/leader/lastvalue": leaderImports("batch", "budget", "message"),
	"waypoint/internal/leader/ingest": leaderImports(
		"alarm", "batch", "disk", "lastvalue", "limiter", "message", "metrics", "peer", "pressure", "work",
	),
	"waypoint/internal/leader/limiter":  leaderImports("alarm", "batch", "lastvalue", "message", "pressure", "disk"),
	"waypoint/internal/leader/peer":     leaderImports("pressure"),
	"waypoint/internal/leader/pressure": leaderImports("alarm", "work"),
	"waypoint/internal/leader/disk":     leaderImports("alarm", "batch"),
	"waypoint/internal/leader/alarm":    leaderImports("batch", "metrics"),
	"waypoint/internal/leader/replay":   leaderImports("batch", "message"),
	"waypoint/internal/leader/priority": leaderImports("message"),
	"waypoint/internal/leader/move":     leaderImports("message"),
	"waypoint/internal/leader/metrics":  leaderImports("inspect", "message"),
	"waypoint/internal/leader/inspect":  leaderImports("message", "replay"),
	"waypoint/internal/leader/batch":    leaderImports("message"),
	"waypoint/internal/leader/message":  leaderImports(),
	"waypoint/internal/leader/work":     leaderImports(),
	"waypoint/internal/leader/budget":   leaderImports(),

	"waypoint/internal/meta": {
		"router/common/auth",
		"router/common/model", "waypoint/internal/loop", "waypoint/internal/rpc", "waypoint/internal/pb", "raft", "storage", "router/amqp",
	},

	"waypoint/internal/issuers": {"router/common/auth", "waypoint/internal/pb", "waypoint/internal/rpc"},

	// It reaches leaders only through package rpc, also those on its own node.
	"waypoint/internal/operations": {
		"router/amqp", "router/common/auth", "router/common/model", "router/common/store", "raft", "storage", "waypoint/admin", "waypoint/backup",
		"waypoint/internal/deadletter", "waypoint/internal/meta", "waypoint/internal/pb", "waypoint/internal/rpc", "waypoint/internal/shard",
		"waypoint/internal/issuers",
	},

	"waypoint": {"router/common/store", "router/common/memory", "router/common/model", "router/common/auth", "raft", "storage", "router/amqp"},

	"cmd": {"router", "waypoint", "raft", "storage"},

	// The console reaches the cluster only through the admin API, which checks and audits each request.
	"cmd/posthouse/internal/console": {
		"waypoint/admin", "router/common/auth", "router/common/model", "cmd/posthouse/internal/config", "cmd/posthouse/internal/human",
		"cmd/posthouse/internal/loss", "cmd/posthouse/internal/manifest", "cmd/posthouse/internal/stored",
		"router/amqp/selector", // only parses text
	},

	// Readers copy the examples into modules of their own.
	"deploy/docs/examples": {"waypoint/client"},

	"test/harness/ledger": {},
	"test":                {"cmd", "router", "waypoint", "raft", "storage"},
}

// forwardImports returns the imports of a part of the data plane: what that is built on, and the given siblings.
func forwardImports(siblings ...string) []string {
	imports := []string{
		"router/common/auth", "router/common/model",
		"router/amqp", "router/endpoint", "router/common/store", "router/internal/wire", "router/internal/mesh", "router/internal/syncutil",
		"router/internal/naming", "router/internal/content",
	}
	for _, name := range siblings {
		imports = append(imports, "router/internal/forward/"+name)
	}
	return imports
}

// leaderImports returns the imports of a subpackage of the leader: what the leader is built on, and the given siblings.
func leaderImports(siblings ...string) []string {
	imports := []string{
		"waypoint/internal/dispatch", "waypoint/internal/loop", "waypoint/internal/deadletter", "waypoint/internal/shard",
		"waypoint/internal/rpc", "waypoint/internal/pb",
		"router/common/store", "router/common/model", "router/common/auth", "router/amqp", "raft/clustertime", "storage",
	}
	for _, name := range siblings {
		imports = append(imports, "waypoint/internal/leader/"+name)
	}
	return imports
}

// commonImports lists the packages that any component may import.
var commonImports = []string{"storage/logrepeat", "storage/protocol", "storage/tick", "router/common/account", "router/common/account/boundgauge", "router/common/loglimit", "router/common/queue", "router/common/textfile"}

// libraryUsers lists the only directories that may import each library, outside of test files.
var libraryUsers = map[string][]string{
	"github.com/cockroachdb/pebble":  {"storage"},
	"github.com/hashicorp/raft":      {"raft"},
	"github.com/hashicorp/go-hclog":  {"raft"},
	"github.com/xdg-go/scram":        {"router/endpoint", "router/common/auth"},
	"github.com/go-jose/go-jose":     {"router/common/auth", "test"},
	"github.com/coder/websocket":     {"router/websocket"},
	"github.com/libp2p/go-yamux":     {"router/internal/tunnel"},
	"github.com/Azure/go-amqp":       {"cmd", "deploy/docs/examples", "test", "waypoint/client"},
	"github.com/danielgtaylor/huma":  {"cmd/posthouse/internal/httpapi"},
	"github.com/pires/go-proxyproto": {"cmd/posthouse/internal/node"},
	"github.com/spf13/cobra":         {"cmd"},
	"github.com/goccy/go-yaml":       {"cmd"},
	"golang.org/x/oauth2":            {"cmd/posthouse/internal/console"},
}

func TestComponentsImportOnlyWhatIsAllowed(t *testing.T) {
	files := 0
	walk(t, func(file string, imports []string) {
		files++
		component := componentOf(file)
		if component == "" {
			t.Errorf("%s belongs to no component in allowedImports", file)
			return
		}
		for _, path := range imports {
			target, internal := strings.CutPrefix(path, module)
			if !internal {
				checkLibrary(t, file, component, path)
			} else if !slices.Contains(commonImports, target) && !under(target, component) && !underAny(target, allowedImports[component]) {
				t.Errorf("%s (%s) must not import %s", file, component, target)
			}
		}
	})
	if files < 100 {
		t.Errorf("found only %d source files", files)
	}
}

func checkLibrary(t *testing.T, file, component, path string) {
	if host, _, _ := strings.Cut(path, "/"); strings.Contains(host, ".") && component == "router/amqp" {
		t.Errorf("%s must not import %s: router/amqp uses only the standard library", file, path)
	}
	for library, users := range libraryUsers {
		if under(path, library) && !underAny(file, users) {
			t.Errorf("%s must not import %s: only %s may", file, path, strings.Join(users, ", "))
		}
	}
}

// layers lists the top-level directories from the bottom up.
var layers = []string{"storage", "raft", "router", "waypoint", "cmd", "deploy", "test"}

// TestTopLevelImportsGoOneWay keeps an entry in allowedImports from forming a cycle between the top-level directories.
func TestTopLevelImportsGoOneWay(t *testing.T) {
	layerOf := func(path string) int {
		return slices.IndexFunc(layers, func(dir string) bool { return under(path, dir) })
	}
	walk(t, func(file string, imports []string) {
		for _, path := range imports {
			if target, internal := strings.CutPrefix(path, module); internal && layerOf(target) > layerOf(file) {
				t.Errorf("%s must not import %s, which is in a higher layer", file, target)
			}
		}
	})
}

func TestAndInsideOrHasBrackets(t *testing.T) {
	testenv.Slow(t)
	isOperation := func(n ast.Node, op token.Token) bool {
		binary, ok := n.(*ast.BinaryExpr)
		return ok && binary.Op == op
	}
	files := token.NewFileSet()
	for _, file := range goFiles(t) {
		f, err := parser.ParseFile(files, filepath.Join(testenv.Root(), file), nil, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		if ast.IsGenerated(f) {
			continue
		}
		for n := range ast.Preorder(f) {
			if !isOperation(n, token.LOR) {
				continue
			}
			if or := n.(*ast.BinaryExpr); isOperation(or.X, token.LAND) || isOperation(or.Y, token.LAND) {
				t.Errorf("%s:%d mixes && and ||; add brackets, or name a part", file, files.Position(or.OpPos).Line)
			}
		}
	}
}

func TestOnlyKnownTopLevelDirectoriesExist(t *testing.T) {
	allowed := []string{"cmd", "deploy", "raft", "router", "storage", "test", "waypoint"}
	// Running a node, building a release or the site, and the soak leave these. Git ignores them.
	allowed = append(allowed, "posthouse-data", "dist", "endurance-results", "system-results", "openstack-logs")
	entries, err := os.ReadDir(testenv.Root())
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		if e.IsDir() && !strings.HasPrefix(e.Name(), ".") && !slices.Contains(allowed, e.Name()) {
			t.Errorf("unexpected top-level directory %s", e.Name())
		}
	}
}

func componentOf(file string) string {
	longest := ""
	for component := range allowedImports {
		if under(file, component) && len(component) > len(longest) {
			longest = component
		}
	}
	return longest
}

func under(path, dir string) bool { return path == dir || strings.HasPrefix(path, dir+"/") }

func underAny(path string, dirs []string) bool {
	return slices.ContainsFunc(dirs, func(dir string) bool { return under(path, dir) })
}

// routerTestDir is test code, which imports what tests do. It cannot be under test/, because it uses the router's internal packages.
const routerTestDir = "router/internal/routertest"

func TestOnlyTestsImportRouterTest(t *testing.T) {
	walk(t, func(file string, imports []string) {
		if slices.Contains(imports, module+routerTestDir) {
			t.Errorf("%s must not import %s", file, routerTestDir)
		}
	})
}

// walk calls visit for each Go file that is not a test, with its path relative to the module's root.
func walk(t *testing.T, visit func(file string, imports []string)) {
	t.Helper()
	for _, file := range goFiles(t) {
		if strings.HasSuffix(file, "_test.go") || under(file, routerTestDir) {
			continue
		}
		f, err := parser.ParseFile(token.NewFileSet(), filepath.Join(testenv.Root(), file), nil, parser.ImportsOnly)
		if err != nil {
			t.Fatal(err)
		}
		var imports []string
		for _, i := range f.Imports {
			imports = append(imports, strings.Trim(i.Path.Value, `"`))
		}
		visit(file, imports)
	}
}

// goFiles returns the paths of all Go files, relative to the module's root.
func goFiles(t *testing.T) (files []string) {
	t.Helper()
	err := fs.WalkDir(os.DirFS(testenv.Root()), ".", func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		isHidden := strings.HasPrefix(d.Name(), ".") && path != "."
		if d.IsDir() && (isHidden || d.Name() == "testdata") {
			return fs.SkipDir
		}
		if strings.HasSuffix(path, ".go") {
			files = append(files, path)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}
