package selector

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// A durable subscription with the no-local filter excludes the messages of one client. The exclusion is encoded as a prefix of
// the subscription's selector, with the client's ClientHash in parentheses:
//
//	NO-LOCAL(5f0c6a3e9d127b48) color = 'red'
//
// The exclusion is therefore stored, compared and shared as part of the selector, and changing the exclusion replaces the
// subscription. The prefix is unambiguous, because no valid JMS selector begins that way.
const noLocalPrefix = "NO-LOCAL("

// ClientHash identifies a client by its user and container-id. The hash is zero for a message that no client has published.
type ClientHash uint64

// HashClient returns the hash of a user and a container-id. The hash is never zero.
func HashClient(user, container string) ClientHash {
	sum := sha256.Sum256([]byte(strconv.Quote(user) + container))
	return ClientHash(binary.BigEndian.Uint64(sum[:]) | 1)
}

// Exclude returns a selector that matches the same messages as text, except for the messages that client has published.
func Exclude(client ClientHash, text string) string {
	return strings.TrimSpace(fmt.Sprintf("%s%016x) %s", noLocalPrefix, uint64(client), text))
}

// CutExcluded is the inverse of Exclude. If text excludes no client, CutExcluded returns zero and text.
func CutExcluded(text string) (client ClientHash, rest string) {
	rest, found := strings.CutPrefix(text, noLocalPrefix)
	hash, rest, closed := strings.Cut(rest, ")")
	if !found || !closed {
		return 0, text
	}
	n, err := strconv.ParseUint(hash, 16, 64)
	if err != nil || n == 0 {
		return 0, text
	}
	return ClientHash(n), strings.TrimSpace(rest)
}

// CheckNoExclusion rejects a user-written selector that has the NO-LOCAL prefix. With that prefix, a user could find out which
// messages another user's client has published.
func CheckNoExclusion(text string) *amqp.Error {
	if client, _ := CutExcluded(text); client != 0 {
		return amqp.Errorf(amqp.ErrCondInvalidField, "invalid selector %.200q: only the server may write NO-LOCAL; use the no-local filter", text)
	}
	return nil
}

// FindNoLocal returns the no-local filter of a filter set, regardless of the filter's name and value.
func FindNoLocal(filters amqp.FilterSet) (amqp.Filter, bool) {
	return filters.Find(amqp.FilterNoLocalCode, amqp.FilterNoLocalName)
}

// MatchFrom is like Selects, but also applies the no-local filter: it returns false if the selector excludes the client that
// published m.
func (s *Selector) MatchFrom(client ClientHash, m *Message) bool {
	return (client == 0 || client != s.excluded) && s.Selects(m)
}
