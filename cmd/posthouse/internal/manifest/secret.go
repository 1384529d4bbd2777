package manifest

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/goccy/go-yaml/ast"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/textfile"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// keep is the keyword that leaves a secret unchanged in the cluster.
const keep = "keep"

// maxSecretBytes is the maximum size of a secret's file. It is large enough for a bundle of CA certificates.
const maxSecretBytes = 1 << 20

// source says where a secret comes from.
type source struct {
	file, env string
	optional  bool
}

var sourceFields = []field[source]{
	text("file", "The file that holds the secret, relative to the manifest.", func(s *source) *string { return &s.file }),
	text("env", "The environment variable that holds the secret.", func(s *source) *string { return &s.env }),
	flag("optional", "If the file or the variable is missing, keep the cluster's secret.", func(s *source) *bool { return &s.optional }),
}

// secret describes a field whose value comes from another file or from an environment variable. clean validates and normalizes
// the value. Errors never contain the value.
func secret[T any](name, doc string, clean func(string) (string, error), at func(*T) *admin.Secret) field[T] {
	return field[T]{
		name: name, doc: doc + " Write {file: PATH}, {env: NAME} or keep.",
		schema: object{"anyOf": []object{{"enum": []string{keep}}, objectSchema(sourceFields)}},
		read: func(r *reader, e *entry, value ast.Node, to *T) error {
			// Set Keep first, so that it stays set if reading the secret fails. A dry run would otherwise take the empty value as
			// a request to remove the secret, and report the consequences of that removal.
			at(to).Keep = true
			if text, _ := config.Scalar(value); text == keep {
				return nil
			}
			if pairs, _ := config.Pairs(value); len(pairs) == 0 {
				return errors.New("a secret does not belong in this file; write {file: PATH}, {env: NAME} or keep")
			}
			var from source
			inner := r.newEntry(e.label+": "+name, value, "")
			if readFields(r, inner, value, sourceFields, &from); inner.invalid {
				e.invalid = true
				return nil
			}
			text, err := from.read(r.dir)
			if missing, ok := errors.AsType[missingError](err); ok && from.optional {
				e.unset[name] = string(missing)
				return nil
			}
			if err == nil {
				text, err = clean(text)
			}
			if err == nil {
				*at(to) = admin.Secret{Value: text}
			}
			return err
		},
		write: func(w *writer, from *T) string {
			if *at(from) == (admin.Secret{}) {
				return ""
			}
			return fmt.Sprintf("{env: %s, optional: true}", w.variable(name))
		},
	}
}

// missingError says which file or variable does not exist.
type missingError string

func (e missingError) Error() string { return string(e) + "; supply it, or write keep" }

// read returns the secret. An empty secret is an error.
func (s source) read(dir string) (string, error) {
	if (s.file == "") == (s.env == "") {
		return "", errors.New("give either file or env")
	}
	if s.env != "" {
		if value := os.Getenv(s.env); value != "" {
			return value, nil
		}
		return "", missingError("$" + s.env + " is not set")
	}
	path := s.file
	if !filepath.IsAbs(path) {
		path = filepath.Join(dir, path)
	}
	data, err := textfile.ReadUpTo(path, maxSecretBytes)
	if errors.Is(err, fs.ErrNotExist) {
		return "", missingError("the file " + path + " does not exist")
	} else if err == nil && len(data) == 0 {
		err = fmt.Errorf("the file %s is empty; put the secret in it", path)
	}
	return string(data), err
}

// oneLine removes the line ending from a password, and refuses a password that is empty or has several lines.
func oneLine(text string) (string, error) {
	line := strings.TrimRight(text, "\r\n")
	if line == "" || strings.Contains(line, "\n") {
		return "", errors.New("the secret must be one line that is not empty")
	}
	return line, nil
}

func verbatim(text string) (string, error) { return text, nil }
