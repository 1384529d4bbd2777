package httpapi

import (
	"bytes"
	"cmp"
	"io"
	"net/http"

	"github.com/posthouse/posthouse/router/common/auth"
	"github.com/posthouse/posthouse/waypoint/admin"
)

// localClient returns the client through which the web console calls the admin API in process (console.Config.Client). The
// client's requests skip authentication, but are authorized and audited as usual. Responses are buffered, so the client cannot
// stream.
func (s *server) localClient(login *auth.Login, remote string) *admin.Client {
	return &admin.Client{URL: "http://localhost", HTTPClient: &http.Client{Transport: localTransport{s, login, remote}}}
}

// localTransport passes requests to the server's routes in process.
type localTransport struct {
	server *server
	login  *auth.Login
	remote string
}

func (t localTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.RemoteAddr = t.remote
	w := &bufferedResponse{header: http.Header{}}
	t.server.mux.ServeHTTP(w, t.server.withLogin(r, t.login))
	status := cmp.Or(w.status, http.StatusOK)
	return &http.Response{StatusCode: status, Status: http.StatusText(status), Header: w.header, Body: io.NopCloser(&w.Buffer)}, nil
}

type bufferedResponse struct {
	bytes.Buffer
	header http.Header
	status int
}

func (w *bufferedResponse) Header() http.Header    { return w.header }
func (w *bufferedResponse) WriteHeader(status int) { w.status = status }
