// Package loglimit keeps clients from flooding a log (guarantee G15).
//
// A [Handler] sits in front of the log's format, so code that logs needs no limit of its own. It shortens long values,
// and passes a line only within two allowances: one for its message, and a smaller one for its message and user. So one
// user cannot hide the lines about another, and one message cannot hide a different one. The handler reports how many
// lines it has left out, and about which users.
//
// This relies on constant messages: what a client controls belongs in attributes.
package loglimit

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

const (
	userBurst        = 100
	userPerSecond    = 1
	messageBurst     = 300
	messagePerSecond = 3

	// Messages beyond maxMessages share the allowance of otherMessages. Libraries format values into their messages.
	maxMessages   = 1024
	otherMessages = "(other messages)"

	maxValueBytes    = 2048
	maxReportedUsers = 20
	reportDelay      = 5 * time.Second
)

type keepKey struct{}

// Keep returns the context for a line that must be neither left out nor shortened, as in log.InfoContext(Keep(), ...).
// The caller must ensure that an ordinary client cannot cause such lines at will.
func Keep() context.Context { return context.WithValue(context.Background(), keepKey{}, true) }

// Handler is a slog.Handler that limits what reaches another. Handlers that derive from it share its allowances.
type Handler struct {
	next    slog.Handler
	user    string // from WithAttrs
	repeats *repeats
}

// New returns a handler in front of next.
func New(next slog.Handler) *Handler {
	return &Handler{next: next, repeats: &repeats{out: next, messages: map[string]*allowance{}}}
}

// Flush reports the lines that were left out since the last report. Call it before closing the log.
func (h *Handler) Flush() { h.repeats.report() }

// Enabled implements slog.Handler.
func (h *Handler) Enabled(ctx context.Context, level slog.Level) bool {
	return h.next.Enabled(ctx, level)
}

// WithGroup implements slog.Handler.
func (h *Handler) WithGroup(name string) slog.Handler {
	return &Handler{next: h.next.WithGroup(name), user: h.user, repeats: h.repeats}
}

// WithAttrs implements slog.Handler.
func (h *Handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	user := h.user
	for _, a := range attrs {
		user = userIn(a, user)
	}
	return &Handler{next: h.next.WithAttrs(shortenAll(attrs)), user: user, repeats: h.repeats}
}

// Handle implements slog.Handler.
func (h *Handler) Handle(ctx context.Context, r slog.Record) error {
	if ctx.Value(keepKey{}) != nil {
		return h.next.Handle(ctx, r)
	}
	message := shorten(r.Message)
	user := h.user
	for a := range r.Attrs {
		user = userIn(a, user)
	}
	// An operator who turns on debugging wants every line.
	if r.Level > slog.LevelDebug && !h.repeats.allow(message, user) {
		return nil
	}
	short := slog.NewRecord(r.Time, r.Level, message, r.PC)
	for a := range r.Attrs {
		short.AddAttrs(shortenAttr(a))
	}
	return h.next.Handle(ctx, short)
}

// userIn returns the user that an attribute names, or else fallback.
func userIn(a slog.Attr, fallback string) string {
	if a.Key == "user" || a.Key == "owner" {
		return shorten(a.Value.String())
	}
	return fallback
}

func shortenAll(attrs []slog.Attr) []slog.Attr {
	short := make([]slog.Attr, len(attrs))
	for i, a := range attrs {
		short[i] = shortenAttr(a)
	}
	return short
}

func shortenAttr(a slog.Attr) slog.Attr {
	a.Value = a.Value.Resolve()
	switch a.Value.Kind() {
	case slog.KindGroup:
		a.Value = slog.GroupValue(shortenAll(a.Value.Group())...)
	case slog.KindString, slog.KindAny:
		if text := a.Value.String(); len(text) > maxValueBytes {
			a.Value = slog.StringValue(shorten(text))
		}
	}
	return a
}

// shorten cuts the middle out of a long text, because an error ends with its cause and remedy.
func shorten(text string) string {
	if len(text) <= maxValueBytes {
		return text
	}
	head := text[:maxValueBytes/2]
	tail := text[len(text)-maxValueBytes/2:]
	return strings.ToValidUTF8(fmt.Sprintf("%s...(%d bytes left out)...%s", head, len(text)-maxValueBytes, tail), "")
}

// repeats counts the lines of each message.
type repeats struct {
	out slog.Handler // receives the reports

	mu       sync.Mutex
	messages map[string]*allowance
	timer    *time.Timer // runs report; nil if no line has been left out since the last one
}

// allowance is the state of one message.
type allowance struct {
	all          *rate.Limiter
	users        map[string]*rate.Limiter // only a line that passes adds one, so all bounds their number
	leftOut      int
	leftOutUsers []string // whom those lines named, up to maxReportedUsers
}

func (r *repeats) allow(message, user string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	a := r.allowanceLocked(message, now)
	if a.take(user, now) {
		return true
	}
	a.leaveOut(user)
	if r.timer == nil {
		r.timer = time.AfterFunc(reportDelay, r.report)
	}
	return false
}

func (r *repeats) allowanceLocked(message string, now time.Time) *allowance {
	if r.messages[message] == nil && len(r.messages) >= maxMessages {
		maps.DeleteFunc(r.messages, func(_ string, a *allowance) bool { return a.leftOut == 0 && refilled(a.all, now) })
		message = otherMessages
	}
	if r.messages[message] == nil {
		r.messages[message] = &allowance{all: rate.NewLimiter(messagePerSecond, messageBurst), users: map[string]*rate.Limiter{}}
	}
	return r.messages[message]
}

func (a *allowance) take(user string, now time.Time) bool {
	if a.all.TokensAt(now) < 1 {
		return false
	}
	own := a.users[user]
	if own == nil {
		maps.DeleteFunc(a.users, func(_ string, l *rate.Limiter) bool { return refilled(l, now) })
		own = rate.NewLimiter(userPerSecond, userBurst)
		a.users[strings.Clone(user)] = own
	}
	return own.AllowN(now, 1) && a.all.AllowN(now, 1)
}

// leaveOut counts a line for the next report. That names the user, who could otherwise hide an action behind many others.
func (a *allowance) leaveOut(user string) {
	a.leftOut++
	isNew := user != "" && !slices.Contains(a.leftOutUsers, user)
	if isNew && len(a.leftOutUsers) < maxReportedUsers {
		a.leftOutUsers = append(a.leftOutUsers, strings.Clone(user))
	}
}

// refilled reports whether a limiter is equivalent to a new one.
func refilled(l *rate.Limiter, now time.Time) bool { return l.TokensAt(now) >= float64(l.Burst()) }

func (r *repeats) report() {
	var reports []slog.Record
	r.mu.Lock()
	if r.timer != nil {
		r.timer.Stop()
		r.timer = nil
	}
	for message, a := range r.messages {
		if a.leftOut > 0 {
			report := slog.NewRecord(time.Now(), slog.LevelWarn, "left out repeated log lines", 0)
			report.Add("message", message, "lines", a.leftOut)
			if len(a.leftOutUsers) > 0 {
				report.Add("users", a.leftOutUsers)
			}
			reports = append(reports, report)
			a.leftOut = 0
			a.leftOutUsers = nil
		}
	}
	r.mu.Unlock()
	for _, report := range reports {
		_ = r.out.Handle(Keep(), report) // a failing log has no place for its error
	}
}
