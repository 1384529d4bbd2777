package output

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/schollz/progressbar/v3"
)

// Progress returns a progress bar. The bar is shown only if w is a terminal, and total is at least 1000 or unknown (-1).
func Progress(w io.Writer, total int, label string) *progressbar.ProgressBar {
	if (total < 1000 && total >= 0) || Terminal(w) == nil {
		// DefaultSilent would start a goroutine for the spinner, which has a data race with the first Add.
		return progressbar.NewOptions(total, progressbar.OptionSetWriter(io.Discard), progressbar.OptionSetVisibility(false))
	}
	return progressbar.NewOptions(total, progressbar.OptionSetWriter(w), progressbar.OptionSetDescription(label),
		progressbar.OptionShowCount(), progressbar.OptionShowIts(), progressbar.OptionThrottle(100*time.Millisecond),
		progressbar.OptionClearOnFinish())
}

// PrintLines prints lines on a terminal with wrapping turned off, so that each line takes one row and EraseLines can count the
// rows.
func PrintLines(w io.Writer, lines []string) {
	fmt.Fprint(w, wrapOff+strings.Join(lines, "\n")+"\n"+wrapOn)
}

// EraseLines removes the last n lines from a terminal.
func EraseLines(w io.Writer, n int) {
	fmt.Fprintf(w, "\r"+linesUp+clearRest, n)
}
