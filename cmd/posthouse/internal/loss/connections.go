package loss

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/human"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// Login is a user with the credential that a connection has logged in with, such as "password ID" or "certificate SERIAL"
// (admin.Connection.Credential).
type Login struct{ User, Credential string }

// Parts splits l into one Login per credential. l has two credentials if the connection presented both a password and a
// certificate.
func (l Login) Parts() (parts []Login) {
	for credential := range strings.SplitSeq(l.Credential, auth.CredentialSeparator) {
		parts = append(parts, Login{l.User, credential})
	}
	return parts
}

// CountLogins counts the open connections of a user at all nodes, by credential. An empty user selects all users. missing lists
// the nodes that did not answer.
func CountLogins(ctx context.Context, api *admin.Client, user string) (counts map[Login]int, missing []admin.Unreachable, err error) {
	counts = map[Login]int{}
	request := admin.ListConnectionsRequest{User: user}
	for {
		page, err := api.Connections(ctx, request)
		if err != nil {
			return nil, nil, fmt.Errorf("count the open connections: %w", err)
		}
		for _, c := range page.Connections {
			counts[Login{c.User, c.Credential}]++
		}
		for _, node := range page.Unreachable {
			if !slices.ContainsFunc(missing, func(known admin.Unreachable) bool { return known.Node == node.Node }) {
				missing = append(missing, node)
			}
		}
		if page.Next == "" {
			return counts, missing, nil
		}
		request.After = page.Next
	}
}

// OfLogins describes the connections that close when the given logins become invalid. An empty User matches any user, and an
// empty Credential matches any credential.
func OfLogins(ctx context.Context, api *admin.Client, ended ...Login) (losses []string, err error) {
	if len(ended) == 0 {
		return nil, nil
	}
	onlyUser := ended[0].User
	if slices.ContainsFunc(ended, func(l Login) bool { return l.User != onlyUser }) {
		onlyUser = ""
	}
	counts, missing, err := CountLogins(ctx, api, onlyUser)
	for login, count := range counts {
		if slices.ContainsFunc(ended, login.matches) {
			losses = append(losses, fmt.Sprintf("closes %s of %s (%s)", human.Plural(count, "connection"), login.User, login.Credential))
		}
	}
	slices.Sort(losses)
	for _, node := range missing {
		losses = append(losses, fmt.Sprintf("may close connections at node %s, which did not answer", node.Node))
	}
	return losses, err
}

func (l Login) matches(pattern Login) bool {
	return slices.ContainsFunc(l.Parts(), func(part Login) bool {
		return pattern == part || pattern == Login{User: part.User} || pattern == Login{Credential: part.Credential}
	})
}

// OfUserUpdate describes the connections that a change of passwords would close.
func OfUserUpdate(ctx context.Context, api *admin.Client, request admin.UpdateUserRequest) ([]string, error) {
	request.DryRun = true
	u, err := api.UpdateUser(ctx, request)
	if err != nil {
		return nil, err
	}
	var ended []Login
	for _, credential := range u.Revokes {
		ended = append(ended, Login{u.Name, credential})
	}
	return OfLogins(ctx, api, ended...)
}

// ManifestLogins returns the logins that applying a manifest makes invalid.
func ManifestLogins(result *admin.ApplyResult) (ended []Login) {
	for _, change := range result.Changes {
		if change.Kind == "user" && change.Action == admin.ActionDeleted {
			ended = append(ended, Login{User: change.Name})
		}
		for _, credential := range change.Revokes {
			ended = append(ended, Login{Credential: credential})
		}
	}
	return ended
}
