package messaging

import (
	"context"
	"errors"
	"fmt"
	"net/http/httptrace"
	"slices"
	"strings"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/target"
	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

const (
	// hintConnectTime is how long after startHints a hint still waits for the admin API to accept the connection. It is short
	// because hints are optional.
	hintConnectTime = 50 * time.Millisecond
	// hintTimeout limits the wait for a hint once the admin API has accepted the connection.
	hintTimeout = 500 * time.Millisecond
)

// hints asks the admin API about likely mistakes that AMQP does not report, such as a misspelled address. pub and sub must work
// without that API, so the login runs in the background, and a failure only means that no hint is shown. A nil *hints is valid,
// and gives no hints.
type hints struct {
	reached context.Context    // done once a connection to the admin API is open, or the login has failed
	giveUp  time.Time          // when to stop waiting for that connection
	api     chan *admin.Client // yields the result of openAsMonitor, and is then closed
}

// startHints logs in to t in the background, for at most timeout. The result is good for only one hint, because hints.api yields
// the client once.
func startHints(ctx context.Context, t *target.Target, timeout time.Duration) *hints {
	reached, markReached := context.WithCancel(ctx)
	h := &hints{reached: reached, giveUp: time.Now().Add(hintConnectTime), api: make(chan *admin.Client, 1)}
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{ConnectDone: func(_, _ string, err error) {
		if err == nil {
			markReached()
		}
	}})
	go func() {
		defer markReached()
		defer close(h.api)
		h.api <- openAsMonitor(ctx, t, timeout)
	}()
	return h
}

// openAsMonitor logs in to t. It returns nil if the login fails, or if the user lacks the role monitor or a higher role.
func openAsMonitor(ctx context.Context, t *target.Target, timeout time.Duration) *admin.Client {
	api := t.OpenAdmin(ctx, timeout)
	// Check the roles before any other request. Otherwise a user without the role would leave refused requests in the audit log.
	if me, err := api.WhoAmI(ctx); err != nil || !target.HasLevel(me, auth.Monitor) {
		return nil
	}
	return api
}

// client waits for the login, and returns the admin client. It returns nil if the admin API is unreachable or slow, or refuses
// the user.
func (h *hints) client(ctx context.Context) *admin.Client {
	if h == nil {
		return nil
	}
	select {
	case <-h.reached.Done():
	case <-time.After(time.Until(h.giveUp)):
	}
	if h.reached.Err() == nil {
		// The admin API has not accepted the connection, although the AMQP connection has completed several round trips
		// meanwhile. A firewall is probably dropping the packets, so stop waiting.
		return nil
	}
	select {
	case api := <-h.api:
		return api
	case <-ctx.Done():
		return nil
	}
}

// noReceiver returns a warning line if the messages that containerID has published to address had no receiver, and otherwise "".
// checked is false if the admin API gave no answer.
func (h *hints) noReceiver(ctx context.Context, address, containerID string) (warning string, checked bool) {
	address = strings.TrimPrefix(address, "topic://")
	if amqp.CheckPlainAddress(address) != nil {
		// Skip an address in another broker's syntax, which AMQP clients may use but the admin API does not understand.
		return "", false
	}
	ctx, cancel := context.WithTimeout(ctx, hintTimeout)
	defer cancel()
	api := h.client(ctx)
	if api == nil {
		return "", false
	}
	found, err := api.Address(ctx, admin.AddressRef{Address: address})
	isOwn := func(s admin.UnroutedSource) bool { return s.ContainerID == containerID }
	if err != nil || !found.ReachesNoOne() || !slices.ContainsFunc(found.UnroutedFrom, isOwn) {
		return "", err == nil
	}
	return fmt.Sprintf("warning: %q has no queue, subscription or subscriber, so its messages are discarded; "+
		"check the spelling with `posthouse address ls`\n", address), true
}

// sameName returns a warning line if several subscriptions have the name, and otherwise "".
func (h *hints) sameName(ctx context.Context, name string) string {
	ctx, cancel := context.WithTimeout(ctx, hintTimeout)
	defer cancel()
	api := h.client(ctx)
	if api == nil {
		return ""
	}
	if _, err := api.Subscription(ctx, admin.SubscriptionRef{Name: name}); !errors.Is(err, admin.ErrConflict) {
		return ""
	}
	return fmt.Sprintf("warning: this is your own subscription %q, and another has the same name; look into that one with "+
		"`posthouse subscription peek --owner USER`; if yours is a mistake, --unsubscribe deletes it\n", name)
}
