package atone

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
)

// The headers of requests and responses in a global transaction.
const (
	// XidHeader carries the xid in a request.
	XidHeader = "Atone-Xid"
	// JoinedHeader confirms in a response that the request ran in its caller's transaction.
	JoinedHeader = "Atone-Joined"
	// UnjoinedHeader marks a participant's response to a request that may have written and had no xid.
	UnjoinedHeader = "Atone-Unjoined"
	// ConflictHeader reports a deadlock or a lock timeout in a response.
	ConflictHeader = "Atone-Conflict"
	// IdempotencyHeader marks several requests as one operation.
	IdempotencyHeader = "Idempotency-Key"

	seataHeader = "TX_XID"
)

// Participant makes a handler join the transaction of a request's header. If the handler panics or answers with a 5xx
// status after it has written, the transaction is rolled back, so that the caller's fallback cannot commit half of it.
//
// Use it only for callers that you trust, and never at a public edge.
func (c *Client) Participant(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		given := slices.Concat(r.Header.Values(XidHeader), r.Header.Values(seataHeader))
		if len(given) == 0 {
			if !slices.Contains(safeMethods, r.Method) {
				w.Header().Set(UnjoinedHeader, "true")
			}
			next.ServeHTTP(w, r)
			return
		}
		s, err := newScope(given[0], false)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.Header().Set(JoinedHeader, "true")
		guarded := &response{ResponseWriter: w, scope: s, rollback: sync.OnceFunc(func() {
			s.isRolledBack.Store(true)
			c.control.rollback(s.xid)
		})}
		status := http.StatusInternalServerError
		defer func() {
			s.hasEnded.Store(true)
			guarded.before(status)
		}()
		defer s.watch()()
		next.ServeHTTP(guarded, r.WithContext(enter(r.Context(), s)))
		status = http.StatusOK
	})
}

// response holds the first byte back until a rollback is decided. The caller could otherwise commit.
type response struct {
	http.ResponseWriter
	scope      *scope
	rollback   func()
	hasStarted bool
}

func (r *response) before(status int) {
	if status >= http.StatusInternalServerError || !r.hasStarted && isHandlingPanic() {
		r.scope.hasFailed.Store(true)
	}
	r.hasStarted = true
	if r.scope.hasConflict.Load() {
		r.Header().Set(ConflictHeader, "true")
	}
	if r.scope.hasFailed.Load() && r.scope.writes.Load() > 0 || r.scope.obstacle() != nil {
		r.rollback()
	}
}

// isHandlingPanic reports whether a panic is running this goroutine's deferred functions. A framework's recovery
// answers from there, possibly with 200. The panic's frame stays on the stack until that function returns.
func isHandlingPanic() bool {
	var callers [128]uintptr
	frames := runtime.CallersFrames(callers[:runtime.Callers(0, callers[:])])
	for {
		frame, hasMore := frames.Next()
		if frame.Function == "runtime.gopanic" {
			return true
		} else if !hasMore {
			return false
		}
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

var (
	hostPattern = regexp.MustCompile(`^(?:(?:\*\.)?[\w.-]+|\[[0-9a-f:]+\])(?::\d+)?$`)
	safeMethods = []string{"", http.MethodGet, http.MethodHead, http.MethodOptions}
)

type transport struct {
	base  http.RoundTripper
	hosts []string
}

func (t transport) RoundTrip(request *http.Request) (*http.Response, error) {
	ctx := request.Context()
	if !IsActive(ctx) || !t.isListed(request.URL) {
		return t.sendWithoutXid(request)
	}
	line := request.Method + " " + request.URL.RequestURI()
	call := BeginCall(ctx, request.URL.Host, line, slices.Contains(safeMethods, request.Method))
	if call == nil {
		return t.base.RoundTrip(request)
	}
	// A redirect copies the headers of the caller's request.
	request = request.Clone(ctx)
	call.SetContent(request.Header.Get(IdempotencyHeader), func() ([]byte, error) { return bodyOf(request) })
	request.Header.Set(XidHeader, call.Xid())
	request.Header[seataHeader] = []string{call.Xid()}
	response, err := t.base.RoundTrip(request)
	if err != nil {
		call.Failed(err)
		return nil, err
	}
	answer := Answer{
		IsSuccess:   response.StatusCode < http.StatusBadRequest,
		HasJoined:   response.Header.Get(JoinedHeader) != "",
		HasConflict: response.Header.Get(ConflictHeader) != "",
	}
	// A load balancer answers so for a service that did not.
	if !answer.HasJoined && response.StatusCode >= http.StatusInternalServerError {
		call.Failed(nil)
	} else if err := call.Answered(answer); err != nil {
		return nil, errors.Join(err, response.Body.Close())
	}
	return response, nil
}

// sendWithoutXid lets a block call a third party. It fails a call to a participant, whose writes would survive a
// rollback.
func (t transport) sendWithoutXid(request *http.Request) (*http.Response, error) {
	s := current(request.Context())
	response, err := t.base.RoundTrip(request)
	if err != nil || response.Header.Get(UnjoinedHeader) == "" {
		return response, err
	}
	advice := "add it to the forwardTo hosts of atone.Transport"
	if s == nil {
		s = missedScope(request.Context())
		advice = "make the request with the block's context"
	}
	if s == nil {
		return response, nil
	}
	const problem = "is a participant, but was called without the xid, so a rollback would not undo its writes"
	err = s.notCovered(fmt.Errorf("atone: %s %s; %s, or call it with atone.Detached(ctx)", request.URL.Host, problem, advice))
	if err != nil {
		return nil, errors.Join(err, response.Body.Close())
	}
	return response, nil
}

func bodyOf(request *http.Request) ([]byte, error) {
	if request.Body == nil || request.Body == http.NoBody {
		return nil, nil
	}
	if request.GetBody == nil {
		return nil, errors.ErrUnsupported
	}
	body, err := request.GetBody()
	if err != nil {
		return nil, err
	}
	defer body.Close()
	return io.ReadAll(body)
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
