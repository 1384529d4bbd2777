package storage_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"testing"
)

// uncheckedIterators finds iterators whose error is ignored in the Go files of a directory. An iteration that fails
// looks like one that has finished, so ignoring the error silently skips data.
//
// An iterator is the result of NewIter, NewIterWithContext, or Iter with two arguments. It counts as checked if the
// function uses the result of its Error or Close, or returns, stores or passes the iterator. A deferred or bare Close
// does not count.
func uncheckedIterators(dir string) (found []string, err error) {
	files, err := filepath.Glob(filepath.Join(dir, "*.go"))
	if err != nil {
		return nil, err
	}
	for _, name := range files {
		src, err := os.ReadFile(name)
		if err != nil {
			return nil, err
		}
		more, err := uncheckedIn(name, src)
		if err != nil {
			return nil, err
		}
		found = append(found, more...)
	}
	return found, nil
}

func uncheckedIn(name string, src []byte) (found []string, err error) {
	set := token.NewFileSet()
	file, err := parser.ParseFile(set, name, src, 0)
	if err != nil {
		return nil, err
	}
	ast.Inspect(file, func(n ast.Node) bool {
		body := bodyOf(n)
		if body == nil {
			return true
		}
		for _, it := range iteratorsIn(body) {
			if !isChecked(body, it) {
				found = append(found, fmt.Sprintf("%s: iterator %s is not checked", set.Position(it.Pos()), it.Name))
			}
		}
		return true
	})
	return found, nil
}

func bodyOf(n ast.Node) *ast.BlockStmt {
	switch f := n.(type) {
	case *ast.FuncDecl:
		return f.Body
	case *ast.FuncLit:
		return f.Body
	}
	return nil
}

// iteratorsIn returns the variables that are assigned an iterator in body, excluding nested functions.
func iteratorsIn(body *ast.BlockStmt) (vars []*ast.Ident) {
	ast.Inspect(body, func(n ast.Node) bool {
		switch s := n.(type) {
		case *ast.FuncLit:
			return false
		case *ast.AssignStmt:
			if len(s.Rhs) == 1 && makesIterator(s.Rhs[0]) {
				if v, ok := s.Lhs[0].(*ast.Ident); ok {
					vars = append(vars, v)
				}
			}
		}
		return true
	})
	return vars
}

func makesIterator(e ast.Expr) bool {
	call, ok := e.(*ast.CallExpr)
	if !ok {
		return false
	}
	sel, ok := call.Fun.(*ast.SelectorExpr)
	if !ok {
		return false
	}
	switch sel.Sel.Name {
	case "NewIter", "NewIterWithContext", "newIter":
		return true
	case "Iter":
		return len(call.Args) == 2
	}
	return false
}

// isChecked reports whether body checks the iterator's error or passes the iterator on.
func isChecked(body *ast.BlockStmt, it *ast.Ident) bool {
	checked := false
	var parents []ast.Node
	ast.Inspect(body, func(n ast.Node) bool {
		if n == nil {
			parents = parents[:len(parents)-1]
			return true
		}
		if id, ok := n.(*ast.Ident); ok && id.Name == it.Name && id != it && isCheck(parents, id) {
			checked = true
		}
		parents = append(parents, n)
		return true
	})
	return checked
}

func isCheck(parents []ast.Node, id *ast.Ident) bool {
	up := func(n int) ast.Node {
		if len(parents) < n {
			return nil
		}
		return parents[len(parents)-n]
	}
	switch parent := up(1).(type) {
	case *ast.SelectorExpr: // it.X
		if parent.X != id {
			return false
		}
		call, called := up(2).(*ast.CallExpr)
		if !called || call.Fun != parent {
			return false
		}
		switch parent.Sel.Name {
		case "Error", "Close":
			return isUsed(up(3))
		}
		return false
	case *ast.CallExpr, *ast.ReturnStmt, *ast.CompositeLit, *ast.KeyValueExpr, *ast.UnaryExpr:
		return true // passed on
	case *ast.AssignStmt:
		for _, rhs := range parent.Rhs {
			if rhs == id {
				return true
			}
		}
	}
	return false
}

// isUsed reports whether the node that contains a call uses its result.
func isUsed(parent ast.Node) bool {
	switch s := parent.(type) {
	case *ast.ExprStmt, *ast.DeferStmt, *ast.GoStmt:
		return false
	case *ast.AssignStmt:
		for _, lhs := range s.Lhs {
			if v, ok := lhs.(*ast.Ident); !ok || v.Name != "_" {
				return true
			}
		}
		return false
	}
	return true
}

func TestUncheckedIteratorsFindsThem(t *testing.T) {
	for name, c := range map[string]struct {
		body string
		want int
	}{
		"never closed":         {`it, _ := db.NewIter(nil); for it.First(); it.Valid(); it.Next() {}`, 1},
		"deferred close":       {`it, _ := db.NewIter(nil); defer it.Close(); it.First()`, 1},
		"close by itself":      {`it, _ := st.Iter(nil, nil); it.First(); it.Close()`, 1},
		"close given to blank": {`it, _ := st.Iter(nil, nil); it.First(); _ = it.Close()`, 1},
		"inside a literal":     {`f := func() { it, _ := st.Iter(nil, nil); it.First() }; f()`, 1},
		"error checked":        {`it, _ := st.Iter(nil, nil); if err := it.Error(); err != nil { panic(err) }; it.Close()`, 0},
		"close joined":         {`it, _ := st.Iter(nil, nil); it.First(); return errors.Join(err, it.Close())`, 0},
		"close in a defer":     {`it, _ := st.Iter(nil, nil); defer func() { err = errors.Join(err, it.Close()) }()`, 0},
		"returned":             {`it, err := st.Iter(nil, nil); return it, err`, 0},
		"stored":               {`it, _ := st.Iter(nil, nil); x := &wrap{it: it}; use(x)`, 0},
		"not an iterator":      {`it := st.Iter(5); it.First()`, 0},
	} {
		t.Run(name, func(t *testing.T) {
			src := "package p\nfunc f() (a, b any) {\n" + c.body + "\n}\n"
			found, err := uncheckedIn("p.go", []byte(src))
			if err != nil {
				t.Fatal(err)
			}
			if len(found) != c.want {
				t.Fatalf("found %v, want %d", found, c.want)
			}
		})
	}
}
