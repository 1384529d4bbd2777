package operations

import (
	"context"
	"errors"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
	"github.com/posthouse/posthouse/waypoint/internal/issuers"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
	"github.com/posthouse/posthouse/waypoint/internal/rpc"
)

// Issuers lists the token issuers, which are the identity providers whose signed tokens (JWTs) users can log in with. The cluster
// fetches the keys that verify those tokens from the issuer, and each entry also reports how that fetch went.
func (a *Admin) Issuers(ctx context.Context) (_ []admin.Issuer, err error) {
	defer a.translate(ctx, &err)
	ctx, cancel := a.readContext(ctx)
	defer cancel()
	fetches, err := callMeta[*pb.KeyFetchesResponse](ctx, a, &pb.GetKeyFetchesRequest{})
	if err != nil {
		return nil, err
	}
	table := func(s *auth.State) map[string]*auth.Issuer { return s.Issuers }
	return listAuth(ctx, a, table, func(name string, i *auth.Issuer) admin.Issuer {
		fetch := fetches.Issuers[name]
		return admin.Issuer{
			Name: name, URL: i.URL, Audience: i.Audience, Keys: keyIDs(i.Keys), StaticKeys: i.StaticKeys,
			FetchedAt: optionalTime(fetch.GetSucceededAt()), Error: fetch.GetError(),
		}
	})
}

func keyIDs(keys auth.KeySet) []string {
	ids := []string{}
	for _, key := range keys {
		ids = append(ids, key.KeyID)
	}
	return ids
}

func loginViews(u *auth.User) (logins []admin.Login) {
	for _, binding := range u.Logins {
		logins = append(logins, admin.Login(binding))
	}
	return logins
}

// KeyStore saves the keys and endpoint URLs that were fetched from issuers. They are stored in the meta group, with the users.
type KeyStore struct {
	Leaders rpc.Caller
	Guard   *auth.Guard // audits the changes
}

// Commit stores the keys and endpoints p that were fetched for the named issuer. The argument from says where p was fetched.
// Commit does nothing if the issuer is no longer configured with that source, or if p is already stored. It implements
// issuers.Config.Commit.
func (k KeyStore) Commit(ctx context.Context, name string, from issuers.Source, p issuers.Published) error {
	errNoChange := errors.New("nothing to commit")
	err := editAuth(ctx, k.Leaders, func(s *auth.State) error {
		i := s.Issuers[name]
		if !from.Supplies(i) {
			// The issuer has changed during the fetch, so these may be another provider's keys.
			return errNoChange
		}
		sameEndpoints := i.AuthorizationEndpoint == p.AuthorizationEndpoint && i.TokenEndpoint == p.TokenEndpoint
		if sameEndpoints && i.Keys.Equal(p.Keys) {
			return errNoChange
		}
		i.Keys = p.Keys
		i.AuthorizationEndpoint = p.AuthorizationEndpoint
		i.TokenEndpoint = p.TokenEndpoint
		return nil
	})
	if errors.Is(err, errNoChange) {
		return nil
	}
	if err == nil {
		k.Guard.Audit(auth.Actor{Via: auth.ViaAdmin, Issuer: name}, "stored an issuer's keys", "keys", keyIDs(p.Keys))
	}
	return err
}
