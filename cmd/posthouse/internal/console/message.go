package console

import (
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/stored"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// maxDecoded bounds the bytes of each message section that the node decodes for a browser. The bound does not apply to downloads
// of raw bytes.
const maxDecoded = 256 << 10

// maxFields bounds the fields on a message's page.
const maxFields = 1000

// messagePage is the data of message.html.
type messagePage struct {
	stored.Info
	stored.View
	Text        string
	Binary      bool
	MoreFields  int
	DecodeError error
}

func openMessage(r *request) (*stored.Reader, error) {
	ref, err := r.ref()
	if err != nil {
		return nil, err
	}
	seq, err := parseNumber("seq", r.Query("seq"))
	if err != nil {
		return nil, err
	}
	r.Title = fmt.Sprintf("Message %d of %s", seq, ref.Name)
	return stored.Open(r.ctx, r.api, ref, seq, r.Query("dropped") != "")
}

func loadMessage(r *request) (any, error) {
	m, err := openMessage(r)
	if err != nil {
		return nil, err
	}
	// Show the page even if the message cannot be decoded, because the page offers the encoded message for download.
	view, err := stored.ReadView(m, maxDecoded)
	p := messagePage{Info: m.Info, View: view, Text: stored.Format(view.Body), Binary: !stored.IsText(view.Body), DecodeError: err}
	if len(p.Fields) > maxFields {
		p.MoreFields = len(p.Fields) - maxFields
		p.Fields = p.Fields[:maxFields]
	}
	return p, nil
}

// downloadPage serves a message's body as a file, or the whole AMQP message if the parameter "encoded" is set. The page has no
// template.
var downloadPage = &page{path: "download", section: "Subscriptions"}

func download(r *request) {
	file := &attachment{w: r.w}
	m, err := openMessage(r)
	switch {
	case err != nil:
	case r.Query("encoded") != "":
		file.name = fmt.Sprintf("message-%d.amqp", m.Seq)
		_, err = io.Copy(file, m)
	default:
		file.name = fmt.Sprintf("message-%d.body", m.Seq)
		_, err = stored.Decode(file, m, maxDecoded)
	}
	if errors.Is(err, stored.ErrTooLarge) {
		err = admin.Errorf(admin.ErrInvalid, "the body is an AMQP map or list of more than %s; download the whole message, "+
			"or use `posthouse subscription message --body`", size(maxDecoded))
	}
	switch {
	case err == nil:
		file.start() // if the body is empty, no Write has set the headers
	case file.started:
		// Abort the response. Otherwise the browser would not report that the file is incomplete.
		panic(http.ErrAbortHandler)
	default:
		r.Data = loadError{err, statusOf(err)}
		r.render(statusOf(err), "error.html")
	}
}

// attachment is a response that the browser saves as a file. The headers are set at the first write, so until then the handler
// can still send an error page instead.
type attachment struct {
	w       http.ResponseWriter
	name    string
	started bool
}

func (a *attachment) start() {
	if a.started {
		return
	}
	a.started = true
	// Never use the message's own content type, which would let a publisher serve a page or a script from the console's origin.
	a.w.Header().Set("Content-Type", "application/octet-stream")
	a.w.Header().Set("Content-Disposition", `attachment; filename="`+a.name+`"`)
}

func (a *attachment) Write(p []byte) (int, error) {
	a.start()
	return a.w.Write(p)
}
