package target

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/goccy/go-yaml"
	"github.com/spf13/cobra"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/exit"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
	"github.com/posthouse/posthouse/cmd/posthouse/internal/config"
	"github.com/posthouse/posthouse/router/common/textfile"
)

// ContextsFile holds the user's saved contexts. As in kubectl, a context is a named set of connection settings, such as URLs and
// credentials.
type ContextsFile struct {
	Current  string              `yaml:"current,omitempty"`
	Contexts map[string]Settings `yaml:"contexts"`

	path string // empty if the user has no configuration directory
}

// LoadContexts reads the contexts file. A missing file has no contexts.
func LoadContexts() (*ContextsFile, error) {
	f := &ContextsFile{path: os.Getenv("POSTHOUSE_CONTEXTS")}
	if dir, err := os.UserConfigDir(); f.path == "" && err == nil {
		f.path = filepath.Join(dir, "posthouse", "contexts.yaml")
	}
	text, err := textfile.Read(f.path)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) {
		return f, nil
	} else if err != nil {
		return nil, fmt.Errorf("read the contexts: %w; $POSTHOUSE_CONTEXTS selects another file", err)
	}
	if err := config.CheckYAML(f.path, text, config.MaxFileMarks); err != nil {
		return nil, err
	}
	parsed := ContextsFile{}
	if err := yaml.UnmarshalWithOptions(text, &parsed, yaml.Strict()); err != nil {
		position := f.path // The library's message is omitted, because it quotes the file, which contains passwords.
		if e, ok := errors.AsType[yaml.Error](err); ok && e.GetToken() != nil {
			position = fmt.Sprintf("%s:%d", f.path, e.GetToken().Position.Line)
		}
		return nil, fmt.Errorf("%s: invalid YAML or unknown key; correct or remove the file", position)
	}
	parsed.path = f.path
	return &parsed, nil
}

// Get returns a copy of a context.
func (f *ContextsFile) Get(name string) (Settings, error) {
	s, ok := f.Contexts[name]
	if !ok {
		return s, fmt.Errorf("no context named %q; `posthouse context ls` lists them", name)
	}
	s.context = name
	return s, nil
}

// Put adds or replaces a context.
func (f *ContextsFile) Put(name string, s Settings) {
	if f.Contexts == nil {
		f.Contexts = map[string]Settings{}
	}
	f.Contexts[name] = s
}

// Save replaces the file atomically, and makes the file readable only by its owner.
func (f *ContextsFile) Save() error {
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
		return fmt.Errorf("%s is not a regular file", path) // never replace a device such as /dev/null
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

// Normalize checks the settings of a new context, completes its URLs and makes its paths absolute.
func (s *Settings) Normalize() (err error) {
	if s.URL == "" && s.API == "" {
		return exit.Usagef("pass --url (for pub and sub), --api (for other commands) or both")
	}
	for p, address := range map[*Protocol]*string{AMQP: &s.URL, AdminAPI: &s.API} {
		if *address == "" {
			continue
		}
		urls, err := p.parseList(*address, s.CA != "")
		if err != nil {
			return err
		}
		if urls[0].User != nil {
			return exit.Usagef("%s: name the user with --user, not in the URL", p.flag)
		}
		*address = joinURLs(urls)
	}
	for _, path := range []*string{&s.CA, &s.Cert, &s.Key, &s.TokenFile} {
		if *path != "" {
			if *path, err = filepath.Abs(*path); err != nil {
				return err
			}
		}
	}
	_, err = loadTLS(s.CA, s.Cert, s.Key)
	return err
}

// ReadSecrets fills in a new context's password or token from standard input, the environment or a prompt, if the flags gave
// none.
func (s *Settings) ReadSecrets(cmd *cobra.Command, passwordStdin bool) (err error) {
	switch env := fromEnvironment(); {
	case s.User == "" && (s.Password != "" || passwordStdin):
		return exit.Usagef("a password is given, but no user; pass --user")
	case s.hasIssuerToken() && (s.Password != "" || passwordStdin):
		return exit.Usagef("a password and an issuer's token are both given; pass one of them")
	case s.hasIssuerToken():
		// An issuer's token works for both AMQP and the admin API, so the context needs no password.
	case s.User == "":
		s.Token = cmp.Or(s.Token, env.Token)
	case passwordStdin:
		s.Password, err = ReadSecret("--password-stdin", output.Stdin(cmd))
	case s.Password != "" || env.Password != "":
		s.Password = cmp.Or(s.Password, env.Password)
	case output.Terminal(cmd.InOrStdin()) != nil:
		var password string
		password, err = output.PromptSecret(cmd, fmt.Sprintf("Password of %s (empty to be asked each time)", s.User))
		s.Password = Secret(password)
	}
	return err
}

// NoteOverrides names the environment variables that take precedence over the current context.
func NoteOverrides(stderr io.Writer) {
	var set []string
	for _, name := range []string{"CONTEXT", "URL", "API", "TLS_CA", "TLS_CERT", "USER", "PASSWORD", "TOKEN"} {
		if os.Getenv("POSTHOUSE_"+name) != "" {
			set = append(set, "$POSTHOUSE_"+name)
		}
	}
	if len(set) > 0 {
		fmt.Fprintf(stderr, "note: the environment overrides the current context: %s\n", strings.Join(set, ", "))
	}
}

// SavePassword replaces the password of a context.
func SavePassword(name string, password Secret) error {
	file, err := LoadContexts()
	if err != nil {
		return err
	}
	s, err := file.Get(name)
	if err != nil {
		return err
	}
	s.Password = password
	file.Put(name, s)
	return file.Save()
}
