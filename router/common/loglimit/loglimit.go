// Package loglimit keeps clients from flooding a log (guarantee G15).
//
// A [Handler] wraps the slog.Handler that formats the log, so code that logs needs no rate limiting of its own. In this package,
// a "message" is the constant text of a log line, such as "access denied". The Handler shortens long values, and writes a line
// only if two rate limits allow it:
//
//   - Each message has a burst of 300 lines, and then 3 lines per second.
//   - Each combination of message and user has a burst of 100 lines, and then 1 line per second.
//
// So one user cannot crowd out the lines about another user, and one message cannot crowd out a different message. The Handler
// reports how many lines it has dropped, and which users those lines named. For example, if alice causes 1,000 "access denied"
// lines at once, 100 are written, and a report 5 s later counts the other 900. A denial for bob is still logged.
//
// This relies on constant log messages: put any text that a client controls in attributes.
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

	// maxMessages bounds the number of distinct messages that are tracked. Libraries format values into their messages, so the
	// number could otherwise grow forever. Further messages share one rate limit, under the name otherMessages.
	maxMessages   = 1024
	otherMessages = "(other messages)"

	maxValueBytes    = 2048
	maxReportedUsers = 20
	reportDelay      = 5 * time.Second
)

type keepKey struct{}

// Keep returns the context for a line that must be neither dropped nor shortened, as in log.InfoContext(Keep(), ...). The caller
// must ensure that an ordinary client cannot cause such lines at will.
func Keep() context.Context { return context.WithValue(context.Background(), keepKey{}, true) }

// Handler is a slog.Handler that rate limits and shortens the lines that reach another handler. The handlers that WithAttrs and
// WithGroup return share the rate limits of the original Handler.
type Handler struct {
	next    slog.Handler
	user    string // the user named in WithAttrs, if any
	repeats *repeats
}

// New returns a Handler that writes to next.
func New(next slog.Handler) *Handler {
	return &Handler{next: next, repeats: &repeats{out: next, messages: map[string]*allowance{}}}
}

// Flush reports the lines that were dropped since the last report. Call Flush before closing the log.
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
	// Debug lines are not rate limited, because an operator who turns on debugging wants every line.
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

// shorten cuts the middle out of a long text. The end is kept because an error ends with its cause and remedy.
func shorten(text string) string {
	if len(text) <= maxValueBytes {
		return text
	}
	head := text[:maxValueBytes/2]
	tail := text[len(text)-maxValueBytes/2:]
	return strings.ToValidUTF8(fmt.Sprintf("%s...(%d bytes left out)...%s", head, len(text)-maxValueBytes, tail), "")
}

// repeats holds the rate limits of all messages, and reports the dropped lines.
type repeats struct {
	out slog.Handler // receives the reports

	mu       sync.Mutex
	messages map[string]*allowance
	timer    *time.Timer // runs report; nil if no line has been dropped since the last report
}

// allowance holds the rate limiters and the dropped-line count of one log message.
type allowance struct {
	all *rate.Limiter
	// users holds each user's limiter for this message. The map stays small, because an entry is added only for a line that
	// allowance.all lets through, and idle entries are deleted.
	users        map[string]*rate.Limiter
	dropped      int
	droppedUsers []string // the users that the dropped lines named, up to maxReportedUsers
}

func (r *repeats) allow(message, user string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	now := time.Now()
	a := r.allowanceLocked(message, now)
	if a.take(user, now) {
		return true
	}
	a.countDropped(user)
	if r.timer == nil {
		r.timer = time.AfterFunc(reportDelay, r.report)
	}
	return false
}

func (r *repeats) allowanceLocked(message string, now time.Time) *allowance {
	if r.messages[message] == nil && len(r.messages) >= maxMessages {
		maps.DeleteFunc(r.messages, func(_ string, a *allowance) bool { return a.dropped == 0 && refilled(a.all, now) })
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

// countDropped counts a dropped line for the next report. The report names the user, who could otherwise hide an action by flooding
// the log with similar actions.
func (a *allowance) countDropped(user string) {
	a.dropped++
	isNew := user != "" && !slices.Contains(a.droppedUsers, user)
	if isNew && len(a.droppedUsers) < maxReportedUsers {
		a.droppedUsers = append(a.droppedUsers, strings.Clone(user))
	}
}

// refilled reports whether a limiter is full, and so is equivalent to a new limiter.
func refilled(l *rate.Limiter, now time.Time) bool { return l.TokensAt(now) >= float64(l.Burst()) }

func (r *repeats) report() {
	var reports []slog.Record
	r.mu.Lock()
	if r.timer != nil {
		r.timer.Stop()
		r.timer = nil
	}
	for message, a := range r.messages {
		if a.dropped > 0 {
			report := slog.NewRecord(time.Now(), slog.LevelWarn, "left out repeated log lines", 0)
			report.Add("message", message, "lines", a.dropped)
			if len(a.droppedUsers) > 0 {
				report.Add("users", a.droppedUsers)
			}
			reports = append(reports, report)
			a.dropped = 0
			a.droppedUsers = nil
		}
	}
	r.mu.Unlock()
	for _, report := range reports {
		_ = r.out.Handle(Keep(), report) // there is nowhere to report a failure of the log itself
	}
}
