package publisher

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/posthouse/posthouse/router/amqp"
	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/router/endpoint"
	"github.com/posthouse/posthouse/router/internal/content"
	"github.com/posthouse/posthouse/router/internal/naming"
	"github.com/posthouse/posthouse/router/internal/wire"
)

func TestG13OnlyMessagingUsersMayReplyWithoutAPermission(t *testing.T) {
	state := auth.NewState()
	state.Roles["shop"] = &auth.Role{Send: []string{"orders.#"}}
	state.Users["shop"] = &auth.User{Roles: []string{"shop"}}
	state.Users["visitor"] = &auth.User{}
	guard := auth.NewGuard(auth.Config{Required: true})
	if err := guard.Update(state.Encode(), true); err != nil {
		t.Fatal(err)
	}
	replyTo := naming.NewTemporary("a", false)
	for _, test := range []struct {
		user, address string
		allowed       bool
	}{
		{"shop", "orders.eu", true},
		{"shop", "invoices", false},
		{"shop", replyTo, true},
		{"visitor", replyTo, false},
	} {
		if err := CheckSend(guard.User(test.user), test.address); (err == nil) != test.allowed {
			t.Errorf("%+v: got the error %v", test, err)
		}
	}
}

func TestG13UserIDIsCheckedInEveryFormat(t *testing.T) {
	bob := &auth.Permissions{User: "bob"}
	for _, format := range []uint32{wire.FormatAMQP, 7} {
		for user, allowed := range map[string]bool{"": true, "bob": true, "alice": false} {
			sent := amqp.Message{Properties: &amqp.Properties{UserID: []byte(user)}, Data: [][]byte{nil}}
			m := content.New(endpoint.NewMessage(sent.Append(nil), nil), format)
			var scanned amqp.Sections
			if err := m.Scan(&scanned); err != nil {
				t.Fatal(err)
			}
			for _, sections := range []*amqp.Sections{&scanned, nil} {
				if err := CheckUserID(bob, &m, sections); (err == nil) != allowed {
					t.Errorf("user-id %q in format %d: got the error %v", user, format, err)
				}
			}
		}
	}
}

func TestDenialsAreAuditedOncePerSecond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var audit strings.Builder
		guard := auth.NewGuard(auth.Config{Audit: slog.New(slog.NewTextHandler(&audit, nil))})
		var denials DenialLog
		for range 8 {
			if err := denials.Deny(guard, auth.Actor{}, ErrNoCreate("jobs")); err.Condition != amqp.ErrCondUnauthorizedAccess {
				t.Errorf("the sender gets %v", err)
			}
			time.Sleep(time.Second / 4)
		}
		if n := strings.Count(audit.String(), "access denied"); n != 2 {
			t.Errorf("%d records in two seconds:\n%s", n, &audit)
		}
	})
}
