package auth

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	josejson "github.com/go-jose/go-jose/v4/json"
	"github.com/go-jose/go-jose/v4/jwt"
)

// A JWT is an additional credential for an existing user. The token proves a set of claims, and the user's bindings (the claim
// values in User.Logins) say which claims suffice to log in.
//
// Roles come from the user, never from the token. An interior router does not see the tokens of an edge's clients, so it could
// not verify roles that came from a token.
//
// Each node verifies tokens with the keys in the node's own State, so no login waits for the issuer or for a quorum. Keys that a
// token carries or points to (jwk, jku, x5u) are ignored.
//
// Anyone can send a token, and decoding a token can take fifty times the token's size in memory. So a login proceeds in steps:
//
//  1. peekJWT reads only the three strings that select a key: alg, kid and iss.
//  2. The login waits for a slot of the semaphore Guard.hashing. Only then does the JOSE library (go-jose) parse the token and
//     verify the signature.
//  3. The claims are decoded only if the signature is valid.

// MaxJWTBytes is the maximum size of an encoded token.
const MaxJWTBytes = 16 << 10

// maxHeaderBrackets limits the number of JSON objects and arrays in a token's header. The JOSE library decodes nested values
// recursively, so deep nesting grows the goroutine's stack. Guard.hashing does not bound that memory, because the stack stays
// large after the slot is released. The limit is generous: a header with a key and certificate chains has only five opening
// brackets.
const maxHeaderBrackets = 32

// clockSkew is how far the clocks of an issuer and a node may differ.
const clockSkew = time.Minute

// signatureAlgorithms are the accepted algorithms, which are all asymmetric. If HMAC were accepted, an attacker could forge a
// token by using the issuer's public key as the HMAC secret.
var signatureAlgorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384, jose.ES512, jose.EdDSA,
}

// ErrUnknownKey means that the key that signed a token is not, or is no longer, in the issuer's key set. That is normal while the
// issuer rotates keys, so the client should retry.
var ErrUnknownKey = errors.New("the token's signing key is unknown or retired; try again with a current token")

var errMalformedJWT = errors.New("the token is not a well-formed signed JWT")

// jwtShape matches text that looks like a JWT. In base64, a JSON object begins with "ey" or "ew".
var jwtShape = regexp.MustCompile(`^e[wy][\w-]{10,}\.e[wy][\w-]+\.[\w-]*\s*$`)

// IsJWT reports whether a secret looks like an issuer's token, rather than a password or an API token.
func IsJWT(secret string) bool { return jwtShape.MatchString(secret) }

// signedToken is a token whose signature has been verified.
type signedToken struct {
	issuerName string
	issuer     *Issuer // the issuer's configuration at the time of the login
	key        jose.JSONWebKey
	header     jose.Header
	standard   jwt.Claims
	claims     map[string]any
	// requestDeadline ends a long admin API request, such as a trace, that uses this token. It is zero for AMQP connections and
	// console sessions, which Login.Lifetime limits.
	requestDeadline time.Time
	// consoleClient is the console's OAuth client ID if this token is the ID token of a console sign-in, and otherwise empty.
	consoleClient string
}

// OnUnknownKey registers a callback that triggers a refetch of an issuer's keys. The Guard calls it when none of the known keys
// verifies a token. Anyone can cause such calls, so the callback must do its own rate limiting. It must not block.
func (g *Guard) OnUnknownKey(f func(issuer string)) { g.unknownKey.Store(&f) }

// verifySignature returns a signedToken for each issuer whose URL matches the token's iss claim and whose key verifies the
// signature. It returns an error if there is no such issuer.
func (l *Login) verifySignature(issuers map[string]*Issuer, encoded string) ([]*signedToken, error) {
	encoded = strings.TrimSpace(encoded) // a token file may end with a newline
	header, issuerURL, err := peekJWT(encoded)
	if err != nil {
		return nil, err
	}
	names := slices.Sorted(maps.Keys(issuers))
	names = slices.DeleteFunc(names, func(name string) bool { return issuers[name].URL != issuerURL })
	if len(names) == 0 {
		return nil, fmt.Errorf("the token's issuer %.200q is not configured; see `posthouse issuer ls`", issuerURL)
	}

	var candidates []*signedToken
	for _, name := range names {
		for _, key := range issuers[name].Keys {
			if header.KeyID == "" || header.KeyID == key.KeyID {
				candidates = append(candidates, &signedToken{issuerName: name, issuer: issuers[name], key: key})
			}
		}
	}
	if signed, err := l.keepVerified(encoded, candidates); err != nil || len(signed) > 0 {
		return signed, err
	}

	// No key has verified the token, so ask for the keys to be fetched again. Do so even if the key ID was known, because some
	// issuers sign with a new key under an old key ID, or send no key ID.
	for _, name := range names {
		if refresh := l.guard.unknownKey.Load(); refresh != nil && !issuers[name].StaticKeys {
			(*refresh)(name)
		}
	}
	if len(candidates) > 0 {
		return nil, fmt.Errorf("the token's %s signature does not match key %.100q of %s", header.Algorithm, header.KeyID, issuerURL)
	}
	return nil, fmt.Errorf("key %.100q of %s: %w", header.KeyID, issuerURL, ErrUnknownKey)
}

// ClaimedIssuer returns a token's iss claim, without verifying the token.
func ClaimedIssuer(token string) (string, error) {
	_, issuerURL, err := peekJWT(token)
	return issuerURL, err
}

// claimedHeader is the unverified part of a token's header that a login reads before waiting for a slot of Guard.hashing.
type claimedHeader struct {
	Algorithm jose.SignatureAlgorithm `json:"alg"`
	KeyID     string                  `json:"kid"`
}

// peekJWT returns the header and the issuer that a token claims, and skips all other values without decoding them.
//
// peekJWT uses the JOSE library's case-sensitive JSON decoder, because encoding/json would mistake a claim "ISS" for the issuer.
// The library's errors are not passed on, because they may quote the token.
func peekJWT(encoded string) (header claimedHeader, issuerURL string, _ error) {
	if len(encoded) > MaxJWTBytes {
		return header, "", fmt.Errorf("the token has %d bytes, and the limit is %d; have the issuer include fewer claims",
			len(encoded), MaxJWTBytes)
	}
	parts := strings.SplitN(encoded, ".", 3)
	if len(parts) != 3 {
		return header, "", errMalformedJWT
	}
	headerJSON, headerErr := base64.RawURLEncoding.DecodeString(parts[0])
	claimsJSON, claimsErr := base64.RawURLEncoding.DecodeString(parts[1])
	if n := bytes.Count(headerJSON, []byte("{")) + bytes.Count(headerJSON, []byte("[")); n > maxHeaderBrackets {
		return header, "", fmt.Errorf("the token's header has %d opening brackets, and the limit is %d; have the issuer send a simpler one",
			n, maxHeaderBrackets)
	}
	var claims struct {
		Issuer string `json:"iss"`
	}
	if cmp.Or(headerErr, claimsErr, josejson.Unmarshal(headerJSON, &header), josejson.Unmarshal(claimsJSON, &claims)) != nil {
		return header, "", errMalformedJWT
	}
	if !slices.Contains(signatureAlgorithms, header.Algorithm) {
		allowed := strings.Trim(fmt.Sprint(signatureAlgorithms), "[]")
		return header, "", fmt.Errorf("the token's algorithm %.20q is not allowed; use one of %s", header.Algorithm, allowed)
	}
	return header, claims.Issuer, nil
}

// checkClaims returns an error unless the token is valid now for an audience.
func (t *signedToken) checkClaims(audience string) error {
	kind, _ := t.header.ExtraHeaders[jose.HeaderType].(string)
	reportsEvent := strings.HasSuffix(strings.ToLower(kind), "logout+jwt") || t.claims["events"] != nil
	switch {
	case reportsEvent:
		// An event token (RFC 8417, section 4) has the issuer's valid signature too. The issuer sends such tokens to other
		// applications, which must not be able to log in with them.
		return errors.New("the token reports a logout or another event; use an access token or an ID token")
	case t.standard.Subject == "":
		// Without a subject, the audit log could not name the token's holder.
		return errors.New("the token has no subject (sub); have the issuer set one")
	case t.standard.Expiry == nil:
		// The JOSE library would accept such a token forever.
		return errors.New("the token has no expiry (exp); have the issuer set one")
	}
	err := t.standard.ValidateWithLeeway(jwt.Expected{AnyAudience: jwt.Audience{audience}}, clockSkew)
	switch {
	case errors.Is(err, jwt.ErrInvalidAudience):
		return fmt.Errorf("the token's audience is %.200q; request a token for %q", strings.Join(t.standard.Audience, ", "), audience)
	case errors.Is(err, jwt.ErrExpired):
		return fmt.Errorf("the token expired at %s; get a new one for each connection", t.standard.Expiry.Time().UTC().Format(time.RFC3339))
	case errors.Is(err, jwt.ErrNotValidYet), errors.Is(err, jwt.ErrIssuedInTheFuture):
		return errors.New("the token is not valid yet; check the clocks of the issuer and this node")
	}
	return err
}

// checkIDToken returns an error unless the token is a valid response to the console's sign-in request (OpenID Connect Core,
// section 3.1.3.7).
func (t *signedToken) checkIDToken(nonce string) error {
	client := t.issuer.Console.ID
	switch authorizedParty := t.text("azp"); {
	case nonce == "" || t.text("nonce") != nonce:
		return errors.New("the token's nonce belongs to another sign-in; start again")
	case authorizedParty != "" && authorizedParty != client:
		return fmt.Errorf("the token was issued to client %.200q, not to %q", authorizedParty, client)
	}
	return t.checkClaims(client)
}

// text returns the value of a string claim, or "" if the claim is missing or is not a string.
func (t *signedToken) text(claim string) string {
	text, _ := t.claims[claim].(string)
	return text
}

func (t *signedToken) readableName() string {
	return cmp.Or(t.text("preferred_username"), t.text("email"))
}

// isBoundTo reports whether the token matches a binding of u, and so may log in as u. u may be nil.
func (t *signedToken) isBoundTo(u *User) bool {
	return u != nil && slices.ContainsFunc(u.Logins, func(b Binding) bool { return b.Issuer == t.issuerName && b.matches(t.claims) })
}

// revoked returns the reason why s no longer accepts the token for user u, or nil if the token is still accepted.
func (t *signedToken) revoked(s *State, u *User) error {
	switch issuer := s.Issuers[t.issuerName]; {
	case issuer == nil || issuer.URL != t.issuer.URL || issuer.Audience != t.issuer.Audience:
		return fmt.Errorf("issuer %s has been removed, or its URL or audience has changed", t.issuerName)
	case t.consoleClient != "" && (issuer.Console == nil || issuer.Console.ID != t.consoleClient):
		return fmt.Errorf("the console-client of issuer %s has been removed or changed", t.issuerName)
	case !t.isBoundTo(u):
		return errors.New("the token no longer matches any of the user's logins")
	case !slices.ContainsFunc(issuer.Keys, func(key jose.JSONWebKey) bool { return sameKey(key, t.key) }):
		return ErrUnknownKey
	case !t.requestDeadline.IsZero() && time.Now().After(t.requestDeadline):
		return errors.New("the token has expired")
	}
	return nil
}
