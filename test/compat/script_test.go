package compat

import (
	"context"
	"encoding/base64"
	"encoding/csv"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/test/harness/cluster"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// password is that of every user and broker in the stored data.
const password = "correct-horse"

// step is a line of a script that begins with "$ ", and the output that follows it.
type step struct {
	position string
	words    []string
	want     string
}

// parseScript reads a script, and replaces SET with the name of a set. Unlike package datadriven, it has no way to
// rewrite the expected output.
func parseScript(t *testing.T, file, set string) (steps []step) {
	for i, line := range strings.Split(strings.ReplaceAll(readFile(t, file), "SET", set), "\n") {
		if command, ok := strings.CutPrefix(line, "$ "); ok {
			splitter := csv.NewReader(strings.NewReader(command))
			splitter.Comma = ' '
			words, err := splitter.Read()
			noError(t, err)
			steps = append(steps, step{position: fmt.Sprintf("%s:%d: %s", file, i+1, command), words: words})
		} else if line != "" && line[0] != '#' {
			steps[len(steps)-1].want += line + "\n"
		}
	}
	return steps
}

// script runs the commands for one set.
type script struct {
	*deployment
	t      *testing.T
	uplink *cluster.Proxy  // from the site to the hub
	out    strings.Builder // of the current command
	want   string          // its expected output
}

func (d *deployment) run(t *testing.T, file, set string) {
	s := &script{deployment: d, t: t, uplink: cluster.NewProxy(t, d.node().AMQP)}
	for _, step := range parseScript(t, file, set) {
		if err := s.runStep(step); err != nil {
			t.Fatalf("%s: %v\n%s", step.position, err, &s.out)
		}
		if !s.outputMatches() {
			t.Errorf("%s\ngot:\n%swant:\n%s", step.position, &s.out, step.want)
		}
	}
}

var redeliveryMarks = regexp.MustCompile(` redelivered=true| delivery-count=\d+`)

// outputMatches reports whether the current command had the expected output.
func (s *script) outputMatches() bool {
	if s.restored {
		// A restore marks the whole backlog as redelivered, because it may have been delivered after the backup.
		return redeliveryMarks.ReplaceAllString(s.out.String(), "") == redeliveryMarks.ReplaceAllString(s.want, "")
	}
	return s.out.String() == s.want
}

// runStep runs a command. After the word "await" it repeats the command until the output is the expected one.
func (s *script) runStep(step step) error {
	s.want = step.want
	if step.words[0] != "await" {
		return s.execute(step.words[0], step.words[1:])
	}
	for deadline := time.Now().Add(timeout); ; time.Sleep(10 * time.Millisecond) {
		err := s.execute(step.words[1], step.words[2:])
		matches := err == nil && s.outputMatches()
		if matches || time.Now().After(deadline) {
			return err
		}
	}
}

func (s *script) execute(command string, args []string) error {
	ctx, cancel := context.WithTimeout(s.t.Context(), timeout)
	defer cancel()
	s.out.Reset()
	switch command {
	case "posthouse":
		return s.cli(args)
	case "apply-at-site":
		return s.applyAtSite(strings.Join(args, " "))
	case "show":
		return s.show(ctx, s.node(), args[0], args[1:])
	case "show-at-site":
		return s.show(ctx, s.site.Nodes[0], args[0], args[1:])
	case "send":
		return s.send(ctx, parseArguments(args))
	case "receive":
		return s.receive(ctx, parseArguments(args))
	case "manage":
		return s.manage(ctx, args[0], parseArguments(args[1:]))
	case "peek":
		return s.peek(ctx, args[0])
	case "ttl":
		return s.ttl(ctx, args[0])
	case "export":
		return s.export(ctx, args[0])
	case "placement":
		return s.placement(ctx)
	case "create-token":
		return s.createToken(args[0])
	case "use-token":
		return s.useToken(ctx, args[0])
	case "revoked":
		return s.revoked(ctx)
	case "lose-replies-to-site":
		s.uplink.Silence(false, true)
		return nil
	}
	return fmt.Errorf("unknown command %q", command)
}

func (s *script) println(values ...any) { fmt.Fprintln(&s.out, values...) }

// cli runs a command of the CLI. Its text is not stable, so it is not printed.
func (s *script) cli(args []string) error {
	cmd := s.node().Cmd(args...)
	cmd.Stdin = strings.NewReader(password)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// applyAtSite applies a manifest, in which UPLINK stands for the hub's URL, and $PASSWORD has the password.
func (s *script) applyAtSite(manifest string) error {
	cmd := s.site.Nodes[0].Cmd("apply", "-f", "-")
	cmd.Stdin = strings.NewReader(strings.ReplaceAll(manifest, "UPLINK", "amqp://"+s.uplink.Address()))
	cmd.Env = append(cmd.Env, "PASSWORD="+password)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// show prints fields of a subscription, by their names in the admin API. A dot selects a field of an object.
func (s *script) show(ctx context.Context, n *cluster.Node, name string, fields []string) error {
	subscription, err := n.API().Subscription(ctx, admin.SubscriptionRef{Name: name})
	if err != nil {
		return err
	}
	encoded, err := json.Marshal(subscription)
	if err != nil {
		return err
	}
	var values []any
	for _, field := range fields {
		value := json.RawMessage(encoded)
		for key := range strings.SplitSeq(field, ".") {
			var object map[string]json.RawMessage
			if err := json.Unmarshal(value, &object); err != nil {
				return fmt.Errorf("field %s: %w", field, err)
			}
			value = object[key]
		}
		values = append(values, string(value))
	}
	s.println(values...)
	return nil
}

// peek prints the state of each message in a backlog.
func (s *script) peek(ctx context.Context, name string) error {
	page, err := s.node().API().Peek(ctx, admin.PeekRequest{Name: name})
	for _, m := range page.Messages {
		s.println(fmt.Sprintf("%s failures=%d expires=%t", m.State, m.Failures, m.Expires != nil))
	}
	return err
}

// ttl prints the lifetime of each message in a backlog that has one. Unlike receive, it works however old the data is.
func (s *script) ttl(ctx context.Context, name string) error {
	page, err := s.node().API().Peek(ctx, admin.PeekRequest{Name: name})
	for _, m := range page.Messages {
		if m.Expires != nil {
			s.println(m.Expires.Sub(m.Stored))
		}
	}
	return err
}

// export prints the bodies in a backlog. It also reaches delayed messages, which no AMQP client can see.
func (s *script) export(ctx context.Context, name string) error {
	page, err := s.node().API().Export(ctx, admin.ExportRequest{Name: name})
	if err != nil {
		return err
	}
	for _, part := range page.Parts {
		encoded, err := base64.StdEncoding.DecodeString(part.Data)
		if err != nil {
			return err
		}
		m, err := amqp.DecodeMessage(encoded)
		if err != nil {
			return err
		}
		s.println(m.Value)
	}
	return nil
}

// placement prints the voters of each group.
func (s *script) placement(ctx context.Context) error {
	status, err := s.node().API().Cluster(ctx)
	s.println(fmt.Sprintf("replicas=%d moves=%d", status.Replicas, len(status.Moves)))
	for _, g := range status.Groups {
		s.println(g.ID, g.Voters)
	}
	return err
}

// revoked prints the revoked certificates.
func (s *script) revoked(ctx context.Context) error {
	certificates, err := s.node().API().RevokedCertificates(ctx)
	for _, c := range certificates {
		s.println(c.Serial, c.Description)
	}
	return err
}

// createToken saves a new API token of a user beside the data.
func (s *script) createToken(user string) error {
	token, err := s.node().Command("token", "add", user, "--valid", "36500d")
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(s.dir, user+".token"), []byte(token), 0o644)
}

// useToken prints as whom the saved token logs in.
func (s *script) useToken(ctx context.Context, name string) error {
	api := s.node().API()
	api = &admin.Client{URL: api.URL, HTTPClient: api.HTTPClient, Token: strings.TrimSpace(readFile(s.t, s.dir, name+".token"))}
	identity, err := api.WhoAmI(ctx)
	s.println(identity.User, identity.Roles)
	return err
}
