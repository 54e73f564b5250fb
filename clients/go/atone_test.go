package atone

import (
	"bytes"
	"context"
	"database/sql/driver"
	"errors"
	"io"
	"mime/multipart"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"slices"
	"strings"
	"testing"
)

const testXid = "01ARZ3NDEKTSV4RRFFQ69G5FAV"

func TestStatementsAreClassifiedAndTagged(t *testing.T) {
	file, err := os.ReadFile("../statements.tsv")
	if err != nil {
		t.Fatal(err)
	}
	unescape := strings.NewReplacer(`\n@`, "\n/*atone_xid='X'*/", `\n`, "\n")
	for _, line := range strings.Split(strings.TrimSpace(string(file)), "\n")[1:] {
		want := strings.Split(unescape.Replace(line), "\t")
		if got := []string{string(kindOf(want[1])), want[1], tagged(want[1], "X")}; !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestOnlyListedHostsMatch(t *testing.T) {
	hosts := transport{hosts: []string{"stock", "pay:443", "*.svc", "[::1]:8080"}}
	for address, want := range map[string]bool{
		"http://STOCK:81": true, "https://pay": true, "http://a.b.svc": true, "http://[::1]:8080": true,
		"http://pay": false, "http://stock.example": false, "http://xsvc": false, "http://stock@other": false,
	} {
		if parsed, _ := url.Parse(address); hosts.isListed(parsed) != want {
			t.Errorf("%s: want %v", address, want)
		}
	}
	if _, err := Transport(nil, "http://stock"); err == nil {
		t.Error("a URL passes as a host")
	}
}

// recorder is a driver that records its statements. One that starts with FAIL is a deadlock's victim.
type recorder struct {
	baseConn
	sent []string
	// How many commits fail because the transaction has read a change that was rolled back.
	failingCommits int
}

type deadlock struct{ Number uint16 }

func (deadlock) Error() string { return "deadlock" }

type oneValue struct{ value string }

func (*oneValue) Columns() []string { return []string{"value"} }
func (*oneValue) Close() error      { return nil }
func (r *oneValue) Next(row []driver.Value) error {
	if r.value == "" {
		return io.EOF
	}
	row[0], r.value = r.value, ""
	return nil
}

func (r *recorder) Connect(context.Context) (driver.Conn, error)                 { return r, nil }
func (r *recorder) Driver() driver.Driver                                        { return nil }
func (r *recorder) Commit() error                                                { return nil }
func (r *recorder) Rollback() error                                              { return nil }
func (r *recorder) BeginTx(context.Context, driver.TxOptions) (driver.Tx, error) { return r, nil }

func (r *recorder) ExecContext(_ context.Context, text string, _ []driver.NamedValue) (driver.Result, error) {
	r.sent = append(r.sent, strings.NewReplacer(tagged("", testXid), " @", testXid, "X").Replace(text))
	if strings.HasPrefix(text, "FAIL") {
		return nil, deadlock{1213}
	}
	return driver.ResultNoRows, nil
}

func (r *recorder) QueryContext(_ context.Context, text string, _ []driver.NamedValue) (driver.Rows, error) {
	function, _, _ := strings.Cut(strings.TrimPrefix(text, "SELECT "), "(")
	r.sent = append(r.sent, function)
	if function == "atone_commit" && r.failingCommits > 0 {
		r.failingCommits--
		return nil, deadlock{1213}
	}
	if function == "atone_rollback" {
		return &oneValue{"rolled_back"}, nil
	}
	return &oneValue{testXid}, nil
}

func withoutOwner(base *recorder) *Client {
	client := New(base)
	client.SetOwnership(false)
	return client
}

func TestALocalTransactionJoinsOnceAndIsTaggedAfterAnError(t *testing.T) {
	base := &recorder{}
	client, attempts := withoutOwner(base), 0
	var outlived context.Context
	err := client.Transaction(context.Background(), Options{Retries: 1}, func(ctx context.Context) error {
		if outlived, attempts = ctx, attempts+1; attempts == 2 {
			_, err := client.DB.ExecContext(ctx, "D")
			return err
		}
		tx, err := client.DB.BeginTx(ctx, nil)
		for _, text := range []string{"A", "FAIL", "C"} {
			_, failure := tx.Exec(text)
			err = errors.Join(err, failure)
		}
		return errors.Join(err, tx.Rollback())
	})
	_, later := client.DB.ExecContext(outlived, "E")
	want := []string{
		"version", "atone_create", "SELECT atone_join_local('X')", "A", "FAIL", "C @", "atone_rollback",
		"atone_create", "D @", "atone_commit", "E",
	}
	if errors.Join(err, later) != nil || !slices.Equal(base.sent, want) {
		t.Errorf("%v %v: sent %q", err, later, base.sent)
	}
}

func TestACommitThatFailsForAnUndoneReadIsRetried(t *testing.T) {
	base := &recorder{failingCommits: 1}
	err := withoutOwner(base).Transaction(context.Background(), Options{Retries: 1}, func(context.Context) error { return nil })
	want := []string{"version", "atone_create", "atone_commit", "atone_rollback", "atone_create", "atone_commit"}
	if err != nil || !slices.Equal(base.sent, want) {
		t.Errorf("%v: sent %q", err, base.sent)
	}
}

func TestACallWithoutAnAcknowledgementFailsUnlessStrictModeIsTurnedOff(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	defer server.Close()
	forwarding, err := Transport(server.Client().Transport, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	var callError error
	ignoreCallError := func(ctx context.Context) error {
		request, err := http.NewRequestWithContext(ctx, "POST", server.URL, nil)
		if err != nil {
			return err
		}
		var response *http.Response
		if response, callError = forwarding.RoundTrip(request); callError == nil {
			return response.Body.Close()
		}
		return nil
	}
	client := withoutOwner(&recorder{})

	err = client.Transaction(context.Background(), Options{}, ignoreCallError)
	if !errors.Is(err, ErrRolledBack) || callError == nil || !strings.Contains(callError.Error(), "make it a participant") {
		t.Errorf("by default: the block got %v, and the call %v", err, callError)
	}

	defer SetStrict(true)
	SetStrict(false)
	if err := client.Transaction(context.Background(), Options{}, ignoreCallError); err != nil || callError != nil {
		t.Errorf("without strict mode: the block got %v, and the call %v", err, callError)
	}
}

func TestAPanicRollsBack(t *testing.T) {
	base := &recorder{}
	defer func() {
		if recover() != "planned" || base.sent[len(base.sent)-1] != "atone_rollback" {
			t.Errorf("sent %q", base.sent)
		}
	}()
	_ = withoutOwner(base).Transaction(context.Background(), Options{}, func(context.Context) error { panic("planned") })
}

func TestTheReadFunctionsAreThoseOfAllPackages(t *testing.T) {
	file, err := os.ReadFile("../read-functions.txt")
	if err != nil || !slices.Equal(strings.Fields(string(file)), readFunctions) {
		t.Errorf("the lists differ: %v", err)
	}
}

func TestUploadsAreComparedWithoutTheirBoundary(t *testing.T) {
	upload := func(text string) string {
		var call Call
		call.SetContent("", func() ([]byte, error) {
			var body bytes.Buffer
			form := multipart.NewWriter(&body)
			err := errors.Join(form.WriteField("file", text), form.Close())
			return body.Bytes(), err
		})
		return call.content()
	}
	if first := upload("a"); first != upload("a") || first == upload("b") {
		t.Errorf("got %q", first)
	}
}

func TestAFailureThatIsAnsweredWith200RollsBack(t *testing.T) {
	base := &recorder{}
	handler := withoutOwner(base).Participant(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		Forward(r.Context())
		Fail(r.Context())
	}))
	request := httptest.NewRequest("POST", "/", nil)
	request.Header.Set(XidHeader, testXid)
	handler.ServeHTTP(httptest.NewRecorder(), request)
	if !slices.Contains(base.sent, "atone_rollback") {
		t.Errorf("sent %q", base.sent)
	}
}
