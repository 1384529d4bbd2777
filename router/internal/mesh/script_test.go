package mesh

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

var rewrite = flag.Bool("rewrite", false, "rewrite the expected output in testdata")

// TestScripts runs the scripts in testdata. Each command is followed by its expected output, indented:
//
//	start A...              start or restart routers
//	connect A B [COST]      add a link
//	disconnect A B          remove links
//	lose FRACTION           drop routing messages
//	run DURATION            advance time
//	set A ADDRESS VALUE     set A's interest
//	interest A ADDRESS      print the remote interest that A knows
//	routes A                print A's next hops and costs
//	path A FROM TO          print a path from A's table
//	tree A TO...            print A's multicast tree, with transit routers in parentheses
func TestScripts(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txt")
	if err != nil || len(files) == 0 {
		t.Fatal("no scripts", err)
	}
	for _, file := range files {
		t.Run(filepath.Base(file), func(t *testing.T) {
			want, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			w := newWorld(t, 1)
			var got bytes.Buffer
			for line := range strings.Lines(string(want)) {
				if strings.HasPrefix(line, "  ") {
					continue
				}
				got.WriteString(line)
				if line = strings.TrimSpace(line); line != "" && !strings.HasPrefix(line, "#") {
					for _, out := range w.do(strings.Fields(line)) {
						fmt.Fprintln(&got, " ", out)
					}
				}
			}
			if *rewrite {
				if err := os.WriteFile(file, got.Bytes(), 0o644); err != nil {
					t.Fatal(err)
				}
			} else if !bytes.Equal(got.Bytes(), want) {
				t.Errorf("unexpected output for %s (update it with -rewrite):\n%s", file, got.Bytes())
			}
		})
	}
}

func (w *world) do(words []string) (out []string) {
	cmd, args := words[0], append(words[1:], "", "")
	number := func(s string, def uint64) uint64 {
		if s == "" {
			return def
		}
		n, err := strconv.ParseUint(s, 10, 32)
		if err != nil {
			w.t.Fatal(err)
		}
		return n
	}
	switch cmd {
	case "start":
		for _, name := range words[1:] {
			w.start(name)
		}
	case "connect":
		w.connect(args[0], args[1], uint32(number(args[2], 1)))
	case "disconnect":
		for l, x := range w.links {
			if slices.Contains(x.ends[:], args[0]) && slices.Contains(x.ends[:], args[1]) {
				w.disconnect(l)
			}
		}
	case "lose":
		w.loss, _ = strconv.ParseFloat(args[0], 64)
	case "run":
		d, err := time.ParseDuration(args[0])
		if err != nil {
			w.t.Fatal(err)
		}
		w.run(d)
	case "set":
		w.set(args[0], args[1], number(args[2], 1))
	case "interest":
		for router, value := range w.nodes[args[0]].interest[args[1]] {
			out = append(out, fmt.Sprintf("%s %d", router, value))
		}
		slices.Sort(out)
	case "routes":
		table := w.nodes[args[0]].Table()
		for _, to := range table.names {
			if next, cost, ok := table.Next(to); ok {
				out = append(out, fmt.Sprintf("%s via %s, %d", to, next, cost))
			}
		}
	case "path":
		out = append(out, strings.Join(w.nodes[args[0]].Table().Path(args[1], args[2]), " "))
	case "tree":
		next, lost := w.nodes[args[0]].Table().MulticastTree(words[2:])
		for i := range next {
			out = append(out, next[i].format())
		}
		if len(lost) > 0 {
			out = append(out, "lost: "+strings.Join(lost, " "))
		}
	default:
		w.t.Fatalf("unknown command %q", cmd)
	}
	return out
}

// format prints a multicast tree.
func (b *Branch) format() string {
	text := b.Router
	if !b.Recipient {
		text = "(" + text + ")"
	}
	var next []string
	for i := range b.Next {
		next = append(next, b.Next[i].format())
	}
	switch len(next) {
	case 0:
		return text
	case 1:
		return text + " " + next[0]
	}
	return text + " [" + strings.Join(next, ", ") + "]"
}
