package offline

import (
	"fmt"
	"io"
	"time"

	"github.com/schollz/progressbar/v3"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
)

// ProgressLineInterval is the time between two progress lines when the output is not a terminal.
const ProgressLineInterval = 5 * time.Second

// Progress shows how many bytes are done: as a bar on a terminal, and otherwise as occasional lines.
type Progress struct {
	w           io.Writer
	label       string
	done, total int64
	bar         *progressbar.ProgressBar // nil unless w is a terminal
	printed     time.Time
}

// NewProgress starts a progress display. total is in bytes, and may be an estimate.
func NewProgress(w io.Writer, label string, total int64) *Progress {
	p := &Progress{w: w, label: label, total: max(total, 1), printed: time.Now()}
	if output.Terminal(w) != nil {
		p.bar = progressbar.NewOptions64(p.total, progressbar.OptionSetWriter(w), progressbar.OptionSetDescription(label),
			progressbar.OptionShowBytes(true), progressbar.OptionUseIECUnits(true), progressbar.OptionShowCount(),
			progressbar.OptionThrottle(100*time.Millisecond), progressbar.OptionClearOnFinish())
	}
	return p
}

// Add records that n more bytes are done.
func (p *Progress) Add(n int) {
	p.done += int64(n)
	// The total may be an underestimate. Keep it above p.done, because a full bar disappears.
	p.total = max(p.total, p.done+1)
	if p.bar != nil {
		if p.bar.GetMax64() != p.total {
			p.bar.ChangeMax64(p.total)
		}
		_ = p.bar.Set64(p.done)
	} else if time.Since(p.printed) >= ProgressLineInterval {
		p.printed = time.Now()
		fmt.Fprintf(p.w, "%s: %s of about %s\n", p.label, output.Size(p.done), output.Size(p.total))
	}
}

// Set sets the total number of bytes done so far.
func (p *Progress) Set(done int64) { p.Add(int(done - p.done)) }

// Finish removes the bar.
func (p *Progress) Finish() {
	if p.bar != nil {
		_ = p.bar.Finish()
	}
}
