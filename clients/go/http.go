package atone

import (
	"cmp"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
)

const (
	xidHeader      = "Atone-Xid"
	seataHeader    = "TX_XID"
	conflictHeader = "Atone-Conflict"
)

// Participant makes a handler join the transaction of a request's header. If the handler panics or answers with a 5xx
// status after it has written, the transaction is rolled back, so that the caller's fallback cannot commit half of it.
//
// Use it only for callers that you trust, and never at a public edge.
func (c *Client) Participant(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		given := slices.Concat(r.Header.Values(xidHeader), r.Header.Values(seataHeader))
		if len(given) == 0 {
			next.ServeHTTP(w, r)
			return
		}
		s, err := newScope(given[0], false)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		guarded := &response{ResponseWriter: w, scope: s, rollback: sync.OnceFunc(func() { c.control.rollback(s.xid) })}
		status := http.StatusInternalServerError
		defer func() {
			s.hasEnded.Store(true)
			guarded.before(status)
		}()
		next.ServeHTTP(guarded, r.WithContext(enter(r.Context(), s)))
		status = http.StatusOK
	})
}

// response holds the first byte back until a rollback is decided. The caller could otherwise commit.
type response struct {
	http.ResponseWriter
	scope     *scope
	rollback  func()
	hasFailed bool
}

func (r *response) before(status int) {
	r.hasFailed = r.hasFailed || status >= http.StatusInternalServerError
	if r.scope.hasConflict.Load() {
		r.Header().Set(conflictHeader, "true")
	}
	if r.hasFailed && r.scope.writes.Load() > 0 || r.scope.nestedFailure.Load() != nil {
		r.rollback()
	}
}

func (r *response) WriteHeader(status int) {
	r.before(status)
	r.ResponseWriter.WriteHeader(status)
}

func (r *response) Write(body []byte) (int, error) {
	r.before(http.StatusOK)
	return r.ResponseWriter.Write(body)
}

func (r *response) Flush() {
	r.before(http.StatusOK)
	// [http.Flusher] reports no error.
	_ = http.NewResponseController(r.ResponseWriter).Flush()
}

func (r *response) Unwrap() http.ResponseWriter { return r.ResponseWriter }

var hostPattern = regexp.MustCompile(`^(?:(?:\*\.)?[\w.-]+|\[[0-9a-f:]+\])(?::\d+)?$`)

// Transport makes an HTTP client send the xid to these hosts: host, host:port or *.domain. Each redirect is judged by
// itself. A nil base stands for [http.DefaultTransport].
func Transport(base http.RoundTripper, forwardTo ...string) (http.RoundTripper, error) {
	hosts := make([]string, len(forwardTo))
	for at, host := range forwardTo {
		if hosts[at] = strings.ToLower(host); !hostPattern.MatchString(hosts[at]) {
			return nil, fmt.Errorf("atone: %q is not host, host:port or *.domain", host)
		}
	}
	if base == nil {
		base = http.DefaultTransport
	}
	return transport{base, hosts}, nil
}

type transport struct {
	base  http.RoundTripper
	hosts []string
}

func (t transport) RoundTrip(request *http.Request) (*http.Response, error) {
	s := current(request.Context())
	if s == nil || !t.isListed(request.URL) {
		return t.base.RoundTrip(request)
	}
	s.writes.Add(1)
	// A redirect copies the headers of the caller's request.
	request = request.Clone(request.Context())
	request.Header.Set(xidHeader, s.xid)
	request.Header[seataHeader] = []string{s.xid}
	response, err := t.base.RoundTrip(request)
	if err == nil && response.Header.Get(conflictHeader) != "" {
		s.hasConflict.Store(true)
	}
	return response, err
}

func (t transport) isListed(url *url.URL) bool {
	port := cmp.Or(url.Port(), map[string]string{"http": "80", "https": "443"}[url.Scheme])
	address := strings.ToLower(net.JoinHostPort(url.Hostname(), port))
	return slices.ContainsFunc(t.hosts, func(entry string) bool {
		domain, isWildcard := strings.CutPrefix(entry, "*")
		return slices.ContainsFunc([]string{address, strings.TrimSuffix(address, ":"+port)}, func(name string) bool {
			return name == entry || isWildcard && strings.HasSuffix(name, domain)
		})
	})
}
