package archtest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os/exec"
	"path"
	"strings"
	"testing"
)

// Another module cannot import an internal package, so it could not name such a type.
func TestPublicAPIHasNoInternalTypes(t *testing.T) {
	const format = `{{range .GoFiles}}{{$.ImportPath}} {{$.Dir}}/{{println .}}{{end}}`

	listing, err := exec.CommandContext(t.Context(), "go", "list", "-f", format, module+"...").Output()
	if err != nil {
		t.Fatal(err)
	}

	for line := range strings.Lines(string(listing)) {
		importPath, filename, _ := strings.Cut(strings.TrimSpace(line), " ")
		if isInternal(importPath) {
			continue
		}

		file, err := parser.ParseFile(token.NewFileSet(), filename, nil, 0)
		if err != nil {
			t.Fatal(err)
		}

		for _, name := range exposedInternalTypes(file) {
			t.Errorf("%s exposes %s", filename, name)
		}
	}
}

func isInternal(importPath string) bool {
	return strings.HasPrefix(importPath, module+"internal/")
}

// exposedInternalTypes returns the internal types that the file's exported declarations spell out.
func exposedInternalTypes(file *ast.File) (names []string) {
	internalPackages := map[string]bool{}
	for _, spec := range file.Imports {
		importPath := strings.Trim(spec.Path.Value, `"`)
		internalPackages[path.Base(importPath)] = isInternal(importPath)
	}

	ast.FileExports(file)

	// Function bodies and initial values are not part of the API, so they are removed on the way.
	for node := range ast.Preorder(file) {
		switch node := node.(type) {
		case *ast.FuncDecl:
			node.Body = nil
		case *ast.ValueSpec:
			node.Values = nil
		case *ast.SelectorExpr:
			if pkg, ok := node.X.(*ast.Ident); ok && internalPackages[pkg.Name] {
				names = append(names, pkg.Name+"."+node.Sel.Name)
			}
		}
	}

	return names
}
