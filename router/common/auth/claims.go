package auth

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// UserInfoFunc returns the claims that an issuer's UserInfo endpoint has for the person who is signing in (OpenID Connect Core,
// section 5.3).
type UserInfoFunc func() (map[string]any, error)

// testedClaims returns the sorted names of the claims that decide whether an issuer's token matches the logins of any user.
func (s *State) testedClaims(issuer string) []string {
	tested := map[string]bool{}
	for _, u := range s.Users {
		for _, b := range u.Logins {
			if b.Issuer == issuer {
				tested[b.Claim] = true
			}
		}
	}
	if tested["email"] {
		tested["email_verified"] = true
	}
	return slices.Sorted(maps.Keys(tested))
}

func (t *signedToken) lacks(claim string) bool { return findClaim(t.claims, claim) == nil }

// accessClaims describe an access token and its client, as the logins of services test them. UserInfo describes only a person.
var accessClaims = []string{"appid", "azp", "cid", "client_id", "scope", "scp"}

// needsUserInfo reports whether UserInfo could let the token log in as a further user. named is the requested user, or empty.
//
// If the named user does not match, all users count, so that a refusal does not reveal whether that user exists.
func (t *signedToken) needsUserInfo(s *State, named string) bool {
	if t.isBoundTo(s.Users[named]) {
		return false
	}
	for _, u := range s.Users {
		if !t.isBoundTo(u) && slices.ContainsFunc(u.Logins, t.mayMatchWithUserInfo) {
			return true
		}
	}
	return false
}

func (t *signedToken) mayMatchWithUserInfo(b Binding) bool {
	if b.Issuer != t.issuerName || slices.Contains(accessClaims, b.Claim) {
		return false
	}
	lacksVerification := b.Claim == "email" && t.text("email") == b.Value && t.lacks("email_verified")
	return t.lacks(b.Claim) || lacksVerification
}

// addUserInfo adds the claims that only UserInfo has. The token must have been checked, because UserInfo is not signed.
func (t *signedToken) addUserInfo(fetch UserInfoFunc) error {
	info, err := fetch()
	if err != nil {
		return err
	}
	if subject, _ := info["sub"].(string); subject != t.standard.Subject {
		return fmt.Errorf("the response is about another subject, %.200q", subject)
	}
	// An email_verified applies only to the address that it came with.
	switch email, _ := info["email"].(string); {
	case t.lacks("email"):
		delete(t.claims, "email_verified")
	case email != t.text("email"):
		delete(info, "email_verified")
	}
	maps.DeleteFunc(t.claims, func(_ string, value any) bool { return value == nil }) // A null claim counts as missing.
	maps.Copy(info, t.claims)
	t.claims = info
	return nil
}

// explainMismatch says which claims the logins test, and what the token has in them. The token's holder sees the text too, so it
// reveals neither users nor the values that would match.
func (t *signedToken) explainMismatch(s *State) string {
	var found []string
	for _, claim := range s.testedClaims(t.issuerName) {
		switch {
		case !t.lacks(claim):
			found = append(found, fmt.Sprintf("%s is %.500s", claim, fmt.Sprint(findClaim(t.claims, claim))))
		case !t.lacks("_claim_names." + claim):
			found = append(found, claim+" is only a link, as Entra ID sends for more than 200 groups")
		default:
			found = append(found, claim+" is missing")
		}
	}
	remedy := "an administrator can have the issuer send the expected values, or bind the token to a user"
	if t.text("email") != "" && !emailIsVerified(t.claims) {
		remedy += ", but not by its email, because email_verified is not true"
	}
	return fmt.Sprintf("claims that the logins test: %.2000s; %s", cmp.Or(strings.Join(found, ", "), "none"), remedy)
}
