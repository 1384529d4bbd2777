//go:build e2e

package docs

// A page shows real output, although parts of it differ from run to run. A comment in front of the console block tells the test
// which parts those are, so that the reader sees no patterns:
//
//	<!-- varies: `2027-01-05 04:05:35` `2.1s` -->
//
// Each quoted text matches any text, wherever it occurs in the block's output. The widths of the columns may then vary too.
// The word "fails" in the comment means that the block's last command must fail. Semicolons separate these from each other,
// and from the other instructions that a comment can have, such as "eventually".

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// The wildcards in a line of expected output.
const (
	anyText    = "..."
	anyPadding = "\v" // a character that no page contains
)

var (
	quotedText = regexp.MustCompile("`([^`]+)`")
	padding    = regexp.MustCompile(`  +`)
)

// applyComment returns the lines of a console block with wildcards for the texts that vary, and with "! " in front of a command
// that must fail. It also returns the instructions of the comment that it has not handled.
func applyComment(comment, block string) (lines []string, otherInstructions string, err error) {
	lines = strings.Split(strings.TrimSpace(block), "\n")
	lastCommand := -1
	for i, line := range lines {
		isCommand := strings.HasPrefix(line, "$ ")
		if isCommand {
			lastCommand = i
		}
		// A line that has only an ellipsis stands for omitted lines, which readers understand.
		hasPattern := !isCommand && line != anyText && strings.Contains(line, anyText)
		if hasPattern || strings.HasPrefix(line, "$ !") {
			return nil, "", fmt.Errorf("show what a user types and sees, and use the comments \"varies\" and \"fails\": %s", line)
		}
	}
	var others []string
	for instruction := range strings.SplitSeq(comment, "; ") {
		switch {
		case instruction == "fails" && lastCommand >= 0:
			lines[lastCommand] = "$ ! " + strings.TrimPrefix(lines[lastCommand], "$ ")
		case strings.HasPrefix(instruction, "varies: "):
			if err := replaceVaryingTexts(lines, instruction); err != nil {
				return nil, "", err
			}
		default:
			others = append(others, instruction)
		}
	}
	return lines, strings.Join(others, "; "), nil
}

// replaceVaryingTexts puts wildcards into the lines of output, in place of the texts that the instruction quotes.
func replaceVaryingTexts(lines []string, instruction string) error {
	for _, quoted := range quotedText.FindAllStringSubmatch(instruction, -1) {
		isUsed := false
		for i, line := range lines {
			if !strings.HasPrefix(line, "$ ") {
				isUsed = isUsed || strings.Contains(line, quoted[1])
				lines[i] = strings.ReplaceAll(line, quoted[1], anyText)
			}
		}
		if !isUsed {
			return fmt.Errorf("the comment says that %s varies, but the output does not have that text", quoted[0])
		}
	}
	// The padding is replaced last, because a quoted text may span several columns.
	for i, line := range lines {
		if !strings.HasPrefix(line, "$ ") {
			lines[i] = padding.ReplaceAllString(line, anyPadding)
		}
	}
	return nil
}

// outputPattern returns the regular expression for a line of expected output.
func outputPattern(line string) string {
	wildcards := strings.NewReplacer(regexp.QuoteMeta(anyText), ".*", anyPadding, " +")
	return "^" + wildcards.Replace(regexp.QuoteMeta(line)) + "$"
}

func TestOnlyTheQuotedTextsOfAnExampleMayVary(t *testing.T) {
	lines, others, err := applyComment("eventually; fails; varies: `2s`", "$ first\n$ second 2s\nbilling  2s  42\n")
	if want := []string{"$ first", "$ ! second 2s"}; err != nil || others != "eventually" || !slices.Equal(lines[:2], want) {
		t.Fatalf("got the lines %q, the instructions %q and the error %v", lines, others, err)
	}
	pattern := regexp.MustCompile(outputPattern(lines[2]))
	for output, want := range map[string]bool{"billing  1m10s    42": true, "billing  2s  43": false, "audit  2s  42": false} {
		if pattern.MatchString(output) != want {
			t.Errorf("matching %q with %v: want %v", output, pattern, want)
		}
	}
	if _, _, err := applyComment("", "$ ls\n...billing...\n"); err == nil {
		t.Error("a pattern that readers would see was accepted")
	}
}
