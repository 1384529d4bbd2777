package compat

import (
	"go/ast"
	"go/build"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

// clientNames returns the exported declarations of the Go client, with their types as the source spells them.
func clientNames(t *testing.T) (names []string) {
	pkg, err := build.ImportDir(filepath.Join(testenv.Root(), "waypoint/client"), 0)
	noError(t, err)
	for _, name := range pkg.GoFiles {
		file, err := parser.ParseFile(token.NewFileSet(), filepath.Join(pkg.Dir, name), nil, parser.SkipObjectResolution)
		noError(t, err)
		ast.FileExports(file)
		ast.Inspect(file, func(node ast.Node) bool {
			switch node := node.(type) {
			case *ast.FuncDecl:
				names = append(names, funcNames(node)...)
			case *ast.TypeSpec:
				names = append(names, typeNames(node)...)
			case *ast.ValueSpec:
				for _, name := range node.Names {
					names = append(names, goName(name.Name, node.Type))
				}
			default:
				return true
			}
			return false
		})
	}
	return names
}

func funcNames(f *ast.FuncDecl) []string {
	if f.Recv == nil {
		return []string{goName(f.Name.Name, f.Type)}
	}
	receiver := types.ExprString(f.Recv.List[0].Type)
	if !ast.IsExported(strings.TrimPrefix(receiver, "*")) {
		return nil
	}
	return []string{goName(receiver+"."+f.Name.Name, f.Type)}
}

// typeNames lists a struct's fields separately, because it may gain more. An interface may not gain methods.
func typeNames(spec *ast.TypeSpec) []string {
	structure, ok := spec.Type.(*ast.StructType)
	if !ok {
		return []string{goName(spec.Name.Name, spec.Type)}
	}
	names := []string{goName(spec.Name.Name+" struct", nil)}
	for _, field := range structure.Fields.List {
		if len(field.Names) == 0 {
			names = append(names, goName(spec.Name.Name+" embeds", field.Type))
		}
		for _, name := range field.Names {
			names = append(names, goName(spec.Name.Name+"."+name.Name, field.Type))
		}
	}
	return names
}

// goName formats a line of names.txt. It omits the names of parameters and results, on which no caller depends.
func goName(name string, typ ast.Expr) string {
	if typ == nil {
		return "go " + name
	}
	for node := range ast.Preorder(typ) {
		if f, ok := node.(*ast.FuncType); ok {
			removeNames(f.Params)
			removeNames(f.Results)
		}
	}
	return "go " + name + " " + types.ExprString(typ)
}

func removeNames(fields *ast.FieldList) {
	if fields == nil {
		return
	}
	var unnamed []*ast.Field
	for _, field := range fields.List {
		unnamed = append(unnamed, slices.Repeat([]*ast.Field{{Type: field.Type}}, max(len(field.Names), 1))...)
	}
	fields.List = unnamed
}
