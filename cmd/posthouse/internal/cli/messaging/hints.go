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
	// hintConnectTime is how long the admin API has at least to accept a connection, counted from the start of the command.
	hintConnectTime = 50 * time.Millisecond
	// hintTimeout bounds the wait for an admin API that has accepted the connection.
	hintTimeout = 500 * time.Millisecond
)

// hints asks the admin API about likely mistakes that AMQP does not report. pub and sub must work without that API. So
// hints logs in while the command works, and any failure only means that there is no hint. A nil *hints has none either.
type hints struct {
	reached context.Context    // done once a connection is open, or the login has failed
	giveUp  time.Time          // when to stop waiting for reached
	api     chan *admin.Client // yields the result of openAsMonitor, and is then closed
}

// startHints logs in to t in the background, for at most timeout. The result answers one question.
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

// openAsMonitor logs in to t. It returns nil if that fails, or if the user may not monitor.
func openAsMonitor(ctx context.Context, t *target.Target, timeout time.Duration) *admin.Client {
	api := t.OpenAdmin(ctx, timeout)
	// Check the roles first, so that an application's user leaves no refused requests in the audit log.
	if me, err := api.WhoAmI(ctx); err != nil || !target.HasLevel(me, auth.Monitor) {
		return nil
	}
	return api
}

// client waits for the login. It returns nil if the admin API is unreachable, slow or forbidden.
func (h *hints) client(ctx context.Context) *admin.Client {
	if h == nil {
		return nil
	}
	select {
	case <-h.reached.Done():
	case <-time.After(time.Until(h.giveUp)):
	}
	if h.reached.Err() == nil {
		// AMQP has made several round trips meanwhile, so a firewall probably drops the packets.
		return nil
	}
	select {
	case api := <-h.api:
		return api
	case <-ctx.Done():
		return nil
	}
}

// noReceiver returns a warning line if what the container has published to address has reached no one, and otherwise "".
// checked is false if the admin API could not tell.
func (h *hints) noReceiver(ctx context.Context, address, containerID string) (warning string, checked bool) {
	address = strings.TrimPrefix(address, "topic://")
	if amqp.CheckPlainAddress(address) != nil {
		// The admin API does not know other brokers' spellings.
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
