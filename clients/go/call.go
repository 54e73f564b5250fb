package atone

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
)

// Call is a call to another service within a global transaction. Until it is answered, it prevents the commit, because
// that service may have done half of its work. [Transport] makes them for HTTP.
type Call struct {
	scope         *scope
	host, request string
	// Earlier calls with the same request that got no answer. Their content may differ.
	repeats   []*Call
	hasFailed bool

	idempotencyKey string
	body           func() ([]byte, error)
	// The content at the time of the failure.
	failedContent string
}

// Answer is what a called service has replied.
type Answer struct {
	IsSuccess bool
	// HasJoined and HasConflict say whether the reply has [JoinedHeader] and [ConflictHeader].
	HasJoined, HasConflict bool
}

// BeginCall returns nil outside a global transaction. Calls with the same request repeat each other, unless
// [Call.SetContent] tells them apart. A call that only reads needs no answer.
func BeginCall(ctx context.Context, host, request string, onlyReads bool) *Call {
	s := current(ctx)
	if s == nil {
		return nil
	}
	s.writes.Add(1)
	call := &Call{scope: s, host: host, request: request}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, earlier := range s.unanswered {
		if earlier.hasFailed && earlier.host == host && earlier.request == request {
			call.repeats = append(call.repeats, earlier)
		}
	}
	if !onlyReads {
		s.unanswered = append(s.unanswered, call)
	}
	return call
}

// SetContent says what a repeat must have in common with this call: its key, or its body if the key is empty. The body
// is read only after a failure. If that gives an error, no call repeats this one.
func (c *Call) SetContent(idempotencyKey string, body func() ([]byte, error)) {
	c.idempotencyKey = idempotencyKey
	c.body = body
}

// content is empty if it is unknown.
func (c *Call) content() string {
	if c.idempotencyKey != "" || c.body == nil {
		return "key " + c.idempotencyKey
	}
	bytes, err := c.body()
	if err != nil {
		return ""
	}
	// A multipart body starts and ends with its boundary, which is random.
	body := string(bytes)
	boundary, _, hasLines := strings.Cut(body, "\r\n")
	if hasLines && strings.HasPrefix(boundary, "--") && strings.HasSuffix(strings.TrimSpace(body), boundary+"--") {
		body = strings.ReplaceAll(body, boundary, "--")
	}
	return "body " + body
}

// Xid is what the call must carry in [XidHeader].
func (c *Call) Xid() string { return c.scope.xid }

// Answered records the reply. In strict mode it returns an error if the service has not joined.
func (c *Call) Answered(answer Answer) error {
	if answer.HasConflict {
		c.scope.hasConflict.Store(true)
	}
	c.forget(c)
	// An error may come from a load balancer, or from a handler outside the participant.
	if !answer.IsSuccess {
		return nil
	}
	for _, earlier := range c.repeats {
		if earlier.failedContent != "" && earlier.failedContent == c.content() {
			c.forget(earlier)
		}
	}
	if answer.HasJoined {
		return nil
	}
	const advice = "did not confirm that it joined the global transaction; make it a participant, or stop forwarding the xid to it"
	return c.scope.notCovered(fmt.Errorf("atone: %s %s", c.host, advice))
}

// Failed records that the call got no answer. The error may be nil.
func (c *Call) Failed(err error) {
	// Without a connection, the service has done nothing.
	if network := (*net.OpError)(nil); errors.As(err, &network) && network.Op == "dial" {
		c.forget(c)
	}
	c.failedContent = c.content()
	c.scope.mutex.Lock()
	defer c.scope.mutex.Unlock()
	c.hasFailed = true
}

func (c *Call) forget(calls ...*Call) {
	s := c.scope
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.unanswered = slices.DeleteFunc(s.unanswered, func(one *Call) bool { return slices.Contains(calls, one) })
}
