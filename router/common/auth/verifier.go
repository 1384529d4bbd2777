package auth

import (
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/base64"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/xdg-go/scram"
)

// Verifier is what the cluster stores instead of a password: the salted keys of SCRAM-SHA-256 and SCRAM-SHA-512 (RFC 5802,
// section 3). A Verifier is immutable. The text form is
//
//	SCRAM$<iterations>$<base64 of the salt, the two SHA-256 keys and the two SHA-512 keys>
type Verifier struct {
	iterations int
	data       [saltSize + 2*32 + 2*64]byte
}

const (
	// VerifierPrefix begins the text form of a Verifier.
	VerifierPrefix = "SCRAM$"

	saltSize = 16
	// iterations is the PBKDF2 iteration count. It is kept at the minimum that RFC 7677 allows, because the node must hash the
	// password for every PLAIN login, and for every API request with a password.
	iterations = 4096

	minPasswordLength = 8
	maxPasswordBytes  = 1024
)

// CheckPassword returns an error unless password is acceptable as a user's password. The error never contains the password.
func CheckPassword(password string) error {
	if utf8.RuneCountInString(password) < minPasswordLength || len(password) > maxPasswordBytes {
		return fmt.Errorf("a password must have at least %d characters and at most %d bytes", minPasswordLength, maxPasswordBytes)
	}
	if IsJWT(password) {
		return errors.New("the password looks like a JWT, and would be checked as one; choose another, or add its issuer")
	}
	if _, err := scram.SHA256.NewClient("user", password, ""); err != nil {
		return errPasswordCharacter
	}
	return nil
}

var errPasswordCharacter = errors.New("the password contains a character that SASL does not allow, such as a control character")

// NewVerifier returns a verifier of password with a random salt. It returns the same errors as CheckPassword.
func NewVerifier(password string) (*Verifier, error) { return NewVerifierWithSaltOf(nil, password) }

// NewVerifierWithSaltOf is like NewVerifier, but reuses the salt and the iteration count of an existing verifier, so that both
// passwords can be valid at once: a SCRAM login announces only one salt. Given a nil verifier, it picks a random salt.
func NewVerifierWithSaltOf(other *Verifier, password string) (*Verifier, error) {
	if err := CheckPassword(password); err != nil {
		return nil, err
	}
	v := &Verifier{iterations: iterations}
	rand.Read(v.data[:saltSize])
	if other != nil {
		*v = *other // keeps the salt and the iteration count; the keys are overwritten below
	}
	keys := v.data[saltSize:saltSize]
	for _, hash := range []scram.HashGeneratorFcn{scram.SHA256, scram.SHA512} {
		c, err := v.derive(hash, password)
		if err != nil {
			return nil, errPasswordCharacter
		}
		keys = append(append(keys, c.StoredKey...), c.ServerKey...)
	}
	return v, nil
}

func (v *Verifier) derive(hash scram.HashGeneratorFcn, password string) (scram.StoredCredentials, error) {
	client, err := hash.NewClient("user", password, "") // any user name will do, because the keys do not depend on it
	if err != nil {
		return scram.StoredCredentials{}, err
	}
	return client.GetStoredCredentialsWithError(scram.KeyFactors{Salt: string(v.data[:saltSize]), Iters: v.iterations})
}

// decoyVerifier returns a verifier that matches no password. It stands in for a missing verifier, so that a login does not reveal
// which users exist. The salt is derived from State.Key and the user name, so that every node announces the same salt, as for a
// real user.
func decoyVerifier(key []byte, user string) *Verifier {
	v := &Verifier{iterations: iterations}
	rand.Read(v.data[:])
	salt := sha256.Sum256(slices.Concat(key, []byte(user)))
	copy(v.data[:saltSize], salt[:])
	return v
}

// Keys returns the values for a SCRAM exchange. mechanism is "SCRAM-SHA-256" or "SCRAM-SHA-512". The caller must not modify the
// returned slices.
func (v *Verifier) Keys(mechanism string) (salt []byte, iterations int, storedKey, serverKey []byte) {
	keys := v.data[saltSize : saltSize+2*32]
	if mechanism == "SCRAM-SHA-512" {
		keys = v.data[saltSize+2*32:]
	}
	return v.data[:saltSize], v.iterations, keys[:len(keys)/2], keys[len(keys)/2:]
}

// findVerifier returns the verifier that matches a password, or nil. The verifiers must have the same salt, because the password
// is hashed only once.
func findVerifier(verifiers []*Verifier, password string) *Verifier {
	if len(verifiers) == 0 || len(password) > maxPasswordBytes {
		return nil
	}
	derived, err := verifiers[0].derive(scram.SHA256, password)
	if err != nil {
		return nil
	}
	for _, v := range verifiers {
		_, _, stored, _ := v.Keys("SCRAM-SHA-256")
		if subtle.ConstantTimeCompare(derived.StoredKey, stored) == 1 {
			return v
		}
	}
	return nil
}

// String returns the text form. The text allows offline guessing of the password, and must not be logged.
func (v *Verifier) String() string {
	return VerifierPrefix + strconv.Itoa(v.iterations) + "$" + base64.RawStdEncoding.EncodeToString(v.data[:])
}

// MarshalText implements encoding.TextMarshaler.
func (v *Verifier) MarshalText() ([]byte, error) { return []byte(v.String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (v *Verifier) UnmarshalText(text []byte) error {
	rest, ok := strings.CutPrefix(string(text), VerifierPrefix)
	count, encoded, _ := strings.Cut(rest, "$")
	n, countErr := strconv.Atoi(count)
	data, dataErr := base64.RawStdEncoding.DecodeString(encoded)
	if !ok || countErr != nil || n < iterations || dataErr != nil || len(data) != len(v.data) {
		return errors.New("malformed password verifier")
	}
	v.iterations = n
	copy(v.data[:], data)
	return nil
}

// Token is the record that the cluster stores for an API token. The token itself is "pht_<ID>_<130 random bits>", which is too
// long to guess, so an unsalted hash suffices.
type Token struct {
	ID          string    `json:"id"`
	Hash        []byte    `json:"hash"` // SHA-256 of the token
	Description string    `json:"description,omitempty"`
	Created     time.Time `json:"created"`
	Expires     time.Time `json:"expires,omitzero"` // zero if the token never expires
}

const tokenPrefix = "pht_"

// NewToken generates an API token. It returns the record to store, with the times and the description unset, and the secret token
// itself.
func NewToken() (t Token, secret string) {
	t.ID = strings.ToLower(rand.Text()[:12])
	secret = tokenPrefix + t.ID + "_" + strings.ToLower(rand.Text())
	hash := sha256.Sum256([]byte(secret))
	t.Hash = hash[:]
	return t, secret
}

// tokenID returns the ID in a token. The result is meaningless if secret is not a token.
func tokenID(secret string) string {
	id, _, _ := strings.Cut(strings.TrimPrefix(secret, tokenPrefix), "_")
	return id
}

var tokenPattern = regexp.MustCompile(tokenPrefix + `([a-z2-7]+)_[a-z2-7]+`)

// jwtPattern matches a JWT, even if the JWT has been truncated.
var jwtPattern = regexp.MustCompile(`(eyJ|eyA|ewo)[\w-]{16,}[\w.-]*`)

// RedactToken removes the secret part of each API token in text, leaving the token's ID, and removes JWTs. Use it on input that
// may contain a token by mistake.
func RedactToken(text string) string {
	text = jwtPattern.ReplaceAllString(text, "${1}...")
	return tokenPattern.ReplaceAllString(text, tokenPrefix+"${1}_...")
}

func (t *Token) matches(secret string) bool {
	hash := sha256.Sum256([]byte(secret))
	return subtle.ConstantTimeCompare(hash[:], t.Hash) == 1
}
