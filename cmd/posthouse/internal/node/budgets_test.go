package node

import (
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/memory"
	"github.com/posthouse/posthouse/test/harness/testenv"
)

// Each kind of node also has the budgets of those before it.
var nodeKinds = []string{"edge", "router", "member"}

func sumOfBudgets(b memory.Budgets, kind string) (sum int64) {
	for field, size := range reflect.ValueOf(b).Fields() {
		if slices.Index(nodeKinds, field.Tag.Get("from")) <= slices.Index(nodeKinds, kind) {
			sum += size.Int()
		}
	}
	return sum
}

func TestG07BudgetsAddUp(t *testing.T) {
	// Only a member is overcommitted; package memory says why.
	for total, member := range map[int64]float64{config.MinMemory: 1.65, 256 << 20: 1.55, 1 << 30: 1.45, 8 << 30: 1.3, 1 << 40: 1.3} {
		b := memory.Divide(total, config.DefaultShards)
		for kind, maxRatio := range map[string]float64{"edge": 1, "router": 1, "member": member} {
			if ratio := float64(sumOfBudgets(b, kind)) / float64(total); ratio > maxRatio {
				t.Errorf("%s with %s: the budgets add up to %.3f times that, want at most %v", kind, config.FormatSize(total), ratio, maxRatio)
			}
		}
	}
}

// A component would take a size of zero for its default, which is far larger.
func TestG07EveryShardOfTheSmallestNodeGetsMemory(t *testing.T) {
	for field, size := range reflect.ValueOf(memory.Divide(config.MinMemory, config.MaxShards)).Fields() {
		if size.Int() < config.MaxShards*(16<<10) {
			t.Errorf("%s has only %d bytes for %d shards", field.Name, size.Int(), config.MaxShards)
		}
	}
}

func TestMemoryReference(t *testing.T) {
	const path = "deploy/docs/reference/memory.md"
	const header = "| Budget | Holds | 192 MiB | 256 MiB | 1 GiB | 8 GiB |\n|---|---|---:|---:|---:|---:|\n"
	page, err := os.ReadFile(filepath.Join(testenv.Root(), path))
	if err != nil {
		t.Fatal(err)
	}
	var table strings.Builder
	row := func(name, holds string, size func(memory.Budgets) int64) {
		fmt.Fprintf(&table, "| %s | %s |", name, holds)
		for _, total := range []int64{192 << 20, 256 << 20, 1 << 30, 8 << 30} {
			fmt.Fprintf(&table, " %.0f |", float64(size(memory.Divide(total, config.DefaultShards)))/(1<<20))
		}
		table.WriteString("\n")
	}
	for _, kind := range nodeKinds {
		for field := range reflect.TypeFor[memory.Budgets]().Fields() {
			if field.Tag.Get("from") == kind {
				row(field.Name, field.Tag.Get("doc"), func(b memory.Budgets) int64 { return reflect.ValueOf(b).FieldByName(field.Name).Int() })
			}
		}
		row("**Sum: "+kind+"**", "all budgets above", func(b memory.Budgets) int64 { return sumOfBudgets(b, kind) })
	}
	before, rest, _ := strings.Cut(string(page), header)
	_, after, _ := strings.Cut(rest, "\n\n")
	testenv.Golden(t, path, before+header+table.String()+"\n"+after)
}
