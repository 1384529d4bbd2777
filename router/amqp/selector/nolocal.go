package selector

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"

	"github.com/posthouse/posthouse/router/amqp"
)

// A durable subscription with the no-local filter excludes the messages of one client. The exclusion is a prefix of the
// subscription's selector:
//
//	NO-LOCAL(5f0c6a3e9d127b48) color = 'red'
//
// So it is stored, compared and shared as the selector is, and changing it replaces the subscription. No JMS selector
// begins like that.
const noLocalPrefix = "NO-LOCAL("

// ClientHash identifies a user's container. It is zero for a message that no client has published.
type ClientHash uint64

// HashClient returns the hash of a user and a container-id, which is never zero.
func HashClient(user, container string) ClientHash {
	sum := sha256.Sum256([]byte(strconv.Quote(user) + container))
	return ClientHash(binary.BigEndian.Uint64(sum[:]) | 1)
}

// Exclude returns the selector that matches what text does, except for the messages of a client.
func Exclude(client ClientHash, text string) string {
	return strings.TrimSpace(fmt.Sprintf("%s%016x) %s", noLocalPrefix, uint64(client), text))
}

// CutExcluded undoes Exclude. For any other selector it returns zero and text.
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

// CheckNoExclusion returns an error if a selector that a user has written excludes a client. With one, the user could
// find out which messages another user's client has published.
func CheckNoExclusion(text string) *amqp.Error {
	if client, _ := CutExcluded(text); client != 0 {
		return amqp.Errorf(amqp.ErrCondInvalidField, "invalid selector %.200q: only the server may write NO-LOCAL; use the no-local filter", text)
	}
	return nil
}

// FindNoLocal returns the no-local filter of a filter set, whatever its name and value.
func FindNoLocal(filters amqp.FilterSet) (amqp.Filter, bool) {
	return filters.Find(amqp.FilterNoLocalCode, amqp.FilterNoLocalName)
}

// MatchFrom is like Selects for a message that a client has published.
func (s *Selector) MatchFrom(client ClientHash, m *Message) bool {
	return (client == 0 || client != s.excluded) && s.Selects(m)
}
