package loglimit

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
)

func TestG15FloodHidesNoOtherLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		log := slog.New(New(slog.NewTextHandler(&out, nil)))
		for i := range 1000 {
			log.With("user", "mallory").Warn("denied")
			log.Warn("failed", "user", i)
			log.InfoContext(Keep(), "dropped")
		}
		log.Warn("denied", "user", "alice")
		synctest.Sleep(reportDelay)
		for text, want := range map[string]int{
			"msg=denied user=mallory":                  userBurst,
			"message=denied lines=900 users=[mallory]": 1,
			"msg=denied user=alice":                    1,
			"msg=failed":                               messageBurst,
			"message=failed lines=700":                 1,
			"msg=dropped":                              1000,
		} {
			if got := strings.Count(out.String(), text); got != want {
				t.Errorf("%q appears %d times, want %d", text, got, want)
			}
		}
	})
}

func TestG15LongValuesAreShortened(t *testing.T) {
	var out strings.Builder
	long := strings.Repeat("x", 100_000) + "remedy"
	log := slog.New(New(slog.NewTextHandler(&out, nil)))
	log.With("name", long).Warn(long, "error", errors.New(long), slog.Group("link", "addresses", []string{long}))
	if endings := strings.Count(out.String(), "remedy"); out.Len() > 5*maxValueBytes || endings != 4 {
		t.Errorf("the line has %d bytes, and the endings of %d values of 4", out.Len(), endings)
	}
}
