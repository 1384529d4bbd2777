package cli

import (
	"fmt"
	"io"
	"time"

	"github.com/schollz/progressbar/v3"
)

// progressLineInterval is the time between two lines of progress that is not shown on a terminal.
const progressLineInterval = 5 * time.Second

// byteProgress shows how many bytes are done: as a bar on a terminal, and otherwise as occasional lines.
type byteProgress struct {
	w           io.Writer
	label       string
	done, total int64
	bar         *progressbar.ProgressBar // nil unless w is a terminal
	printed     time.Time
}

// newByteProgress starts a display. total may be an estimate.
func newByteProgress(w io.Writer, label string, total int64) *byteProgress {
	p := &byteProgress{w: w, label: label, total: max(total, 1), printed: time.Now()}
	if asTerminal(w) != nil {
		p.bar = progressbar.NewOptions64(p.total, progressbar.OptionSetWriter(w), progressbar.OptionSetDescription(label),
			progressbar.OptionShowBytes(true), progressbar.OptionUseIECUnits(true), progressbar.OptionShowCount(),
			progressbar.OptionThrottle(100*time.Millisecond), progressbar.OptionClearOnFinish())
	}
	return p
}

// add records that n more bytes are done.
func (p *byteProgress) add(n int) {
	p.done += int64(n)
	p.total = max(p.total, p.done+1) // a full bar would end the display
	if p.bar != nil {
		if p.bar.GetMax64() != p.total {
			p.bar.ChangeMax64(p.total)
		}
		_ = p.bar.Set64(p.done)
	} else if time.Since(p.printed) >= progressLineInterval {
		p.printed = time.Now()
		fmt.Fprintf(p.w, "%s: %s of about %s\n", p.label, sizeText(p.done), sizeText(p.total))
	}
}

// set records that done bytes are done in all.
func (p *byteProgress) set(done int64) { p.add(int(done - p.done)) }

// finish removes the bar.
func (p *byteProgress) finish() {
	if p.bar != nil {
		_ = p.bar.Finish()
	}
}
