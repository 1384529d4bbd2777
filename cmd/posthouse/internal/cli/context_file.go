package cli

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/goccy/go-yaml"
)

// contextsFile is the user's saved contexts.
type contextsFile struct {
	Current  string              `yaml:"current,omitempty"`
	Contexts map[string]settings `yaml:"contexts"`

	path string // empty if the user has no configuration directory
}

// loadContexts reads the contexts file. A missing file has no contexts.
func loadContexts() (*contextsFile, error) {
	f := &contextsFile{path: os.Getenv("POSTHOUSE_CONTEXTS")}
	if dir, err := os.UserConfigDir(); f.path == "" && err == nil {
		f.path = filepath.Join(dir, "posthouse", "contexts.yaml")
	}
	text, err := os.ReadFile(f.path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) {
		return f, nil
	} else if err != nil {
		return nil, fmt.Errorf("read the contexts: %w; $POSTHOUSE_CONTEXTS selects another file", err)
	}
	parsed := contextsFile{}
	if err := yaml.UnmarshalWithOptions(text, &parsed, yaml.Strict()); err != nil {
		position := f.path // the library's message is omitted, because it quotes the file with its passwords
		if e, ok := errors.AsType[yaml.Error](err); ok && e.GetToken() != nil {
			position = fmt.Sprintf("%s:%d", f.path, e.GetToken().Position.Line)
		}
		return nil, fmt.Errorf("%s: invalid YAML or unknown key; correct or remove the file", position)
	}
	parsed.path = f.path
	return &parsed, nil
}

// get returns a copy of a context.
func (f *contextsFile) get(name string) (settings, error) {
	s, ok := f.Contexts[name]
	if !ok {
		return s, fmt.Errorf("no context named %q; `posthouse context ls` lists them", name)
	}
	s.context = name
	return s, nil
}

// put adds or replaces a context.
func (f *contextsFile) put(name string, s settings) {
	if f.Contexts == nil {
		f.Contexts = map[string]settings{}
	}
	f.Contexts[name] = s
}

// save replaces the file atomically. Only its owner can read it.
func (f *contextsFile) save() error {
	if f.path == "" {
		return errors.New("cannot save the contexts: there is no home directory; set $POSTHOUSE_CONTEXTS to a file name")
	}
	text, err := yaml.Marshal(f)
	if err == nil {
		err = replaceFile(f.path, text)
	}
	if err != nil {
		return fmt.Errorf("save the contexts: %w; $POSTHOUSE_CONTEXTS selects another file", err)
	}
	return nil
}

// replaceFile writes a file with mode 0600 through a temporary file. It follows a symbolic link.
func replaceFile(path string, content []byte) error {
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		path = resolved
	}
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file", path) // such as /dev/null
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	tmp, err := os.CreateTemp(filepath.Dir(path), filepath.Base(path)+".*")
	if err != nil {
		return err
	}
	defer os.Remove(tmp.Name())
	_, err = tmp.Write(content)
	if err := errors.Join(err, tmp.Sync(), tmp.Close()); err != nil {
		return err
	}
	return os.Rename(tmp.Name(), path)
}
