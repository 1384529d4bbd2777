package main

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestMutantsApply checks that each mutant still matches the code that it changes. The soak runs the mutants.
func TestMutantsApply(t *testing.T) {
	for _, m := range mutants {
		if _, err := m.overlay(t.TempDir()); err != nil {
			t.Errorf("%s: %v", m.name, err)
		}
		if re, err := regexp.Compile(m.assertion); err != nil || re.MatchString("--- FAIL: "+m.test) {
			t.Errorf("%s: %q is invalid or matches any failure: %v", m.name, m.assertion, err)
		}
	}
}

func TestEveryGuaranteeHasAMutant(t *testing.T) {
	for i := 1; i <= 12; i++ {
		guarantee, prefix := fmt.Sprint("G", i), fmt.Sprintf("TestG%02d", i)
		if !slices.ContainsFunc(mutants, func(m mutant) bool { return m.guarantee == guarantee && strings.HasPrefix(m.test, prefix) }) {
			t.Errorf("%s has no mutant that a test named %s... detects", guarantee, prefix)
		}
	}
}

// TestJudge checks that only the named assertion, in a test that did not pass, counts as detection.
func TestJudge(t *testing.T) {
	events := func(test, action, output string) string {
		return fmt.Sprintf(`{"Action":"output","Test":%q,"Output":%q}`+"\n"+`{"Action":%q,"Test":%[1]q}`+"\n", test, output+"\n", action)
	}
	succeed := func(out string) result { return parse([]byte(out), nil) }
	fail := func(out string) result { return parse([]byte(out), errors.New("exit status 1")) }
	passed, detected := succeed(events("TestX", "pass", "")), fail(events("TestX", "fail", "x_test.go:1: 3 messages lost"))
	for _, tc := range []struct {
		name             string
		control, mutated result
		wantErr          string
	}{
		{"detected", passed, detected, ""},
		{"survived", passed, passed, "survived"},
		{"other assertion", passed, fail(events("TestX", "fail", "x_test.go:2: no leader")), "but not with"},
		{"panic", passed, fail(events("TestX", "fail", "panic: nil map")), "but not with"},
		{"timeout", passed, fail(events("TestX", "output", "panic: test timed out")), "but not with"},
		{"build error", passed, fail("x.go:1: 3 messages lost"), "but not with"},
		{"printed by a passing subtest", passed, fail(events("TestX/a", "pass", "3 messages lost") + events("TestX", "fail", "")), "but not with"},
		{"log line", succeed(events("TestX", "pass", "0 messages lost")), detected, "when it passes"},
		{"control fails", fail(events("TestX", "fail", "")), detected, "does not pass"},
		{"control skips", succeed(events("TestX", "skip", "")), detected, "does not pass"},
		{"no such test", succeed(""), detected, "does not pass"},
	} {
		_, err := mutant{test: "TestX", assertion: `\d+ messages lost`}.judge(tc.control, tc.mutated)
		if (err == nil) != (tc.wantErr == "") || (err != nil && !strings.Contains(err.Error(), tc.wantErr)) {
			t.Errorf("%s: got error %v, want %q", tc.name, err, tc.wantErr)
		}
	}
}
