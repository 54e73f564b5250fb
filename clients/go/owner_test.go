package atone

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"regexp"
	"slices"
	"strings"
	"testing"
)

type sqlState string

func (s sqlState) Error() string    { return string(s) }
func (s sqlState) SQLState() string { return string(s) }

// ownerProxy is a driver that records the options of each begin, with ID for a well-formed id.
type ownerProxy struct {
	baseConn
	options           []string
	announcementError error
	isSilent          bool
	refusesBegin      bool
}

var wellFormedID = regexp.MustCompile(`\d+@[\w.-]+:[0-9a-f]{16}$`)

func (p *ownerProxy) Connect(context.Context) (driver.Conn, error) { return p, nil }
func (p *ownerProxy) Driver() driver.Driver                        { return nil }
func (p *ownerProxy) Close() error                                 { return nil }

func (p *ownerProxy) ExecContext(ctx context.Context, _ string, _ []driver.NamedValue) (driver.Result, error) {
	if p.isSilent {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	return driver.ResultNoRows, p.announcementError
}

func (p *ownerProxy) QueryContext(_ context.Context, text string, args []driver.NamedValue) (driver.Rows, error) {
	if strings.Contains(text, "atone_create") {
		options := args[2].Value.(string)
		p.options = append(p.options, wellFormedID.ReplaceAllString(options, "ID"))
		if p.refusesBegin {
			return nil, sqlState("55000")
		}
	}
	return &oneValue{testXid}, nil
}

// expectOptions runs two transactions, and closes the client.
func (p *ownerProxy) expectOptions(t *testing.T, client *Client, want ...string) {
	t.Helper()
	for range 2 {
		if err := client.Transaction(context.Background(), Options{}, func(context.Context) error { return nil }); err != nil {
			t.Fatal(err)
		}
	}
	if err := client.Close(); err != nil || !slices.Equal(p.options, want) {
		t.Errorf("%v: got %q, want %q", err, p.options, want)
	}
}

func TestTheOwnerLeavesAPoolOfOneUsable(t *testing.T) {
	proxy := &ownerProxy{}
	decisions := sql.OpenDB(proxy)
	decisions.SetMaxOpenConns(1)
	client := New(&ownerProxy{announcementError: sqlState("08006")})
	if err := client.DecideWith(decisions); err != nil {
		t.Fatal(err)
	}
	proxy.expectOptions(t, client, "strict,owner=ID", "strict,owner=ID")
}

func TestABlockRunsWithoutAnOwnerIfNoneCanBeAnnounced(t *testing.T) {
	for _, proxy := range []*ownerProxy{{announcementError: sqlState("08006")}, {isSilent: true}} {
		proxy.expectOptions(t, New(proxy), "strict", "strict")
	}
}

func TestARefusedBeginIsNotRepeatedWithoutItsOwner(t *testing.T) {
	proxy := &ownerProxy{refusesBegin: true}
	client := New(proxy)
	defer client.Close()
	err := client.Transaction(context.Background(), Options{}, func(context.Context) error { return nil })
	if code(err) != "55000" || !slices.Equal(proxy.options, []string{"strict,owner=ID"}) {
		t.Errorf("%v: got %q", err, proxy.options)
	}
}

func TestOwnershipCanBeTurnedOff(t *testing.T) {
	proxy := &ownerProxy{}
	client := New(proxy)
	client.SetOwnership(false)
	proxy.expectOptions(t, client, "strict", "strict")
}
