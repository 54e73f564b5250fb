package atone

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
)

const testInsert = "INSERT INTO entry VALUES (1)"

func TestAWriteWithoutTheContextIsRefusedAndPreventsTheCommit(t *testing.T) {
	for name, write := range map[string]func(*Client) error{
		"autocommit": func(client *Client) error {
			_, err := client.DB.Exec(testInsert)
			return err
		},
		"local transaction": func(client *Client) error {
			tx, _ := client.DB.Begin()
			_, err := tx.Exec(testInsert)
			return errors.Join(err, tx.Commit())
		},
		"block": func(client *Client) error {
			return client.Transaction(context.Background(), Options{}, func(ctx context.Context) error {
				_, err := client.DB.ExecContext(ctx, testInsert)
				return err
			})
		},
	} {
		base := &recorder{}
		client := withoutOwner(base)
		var refusal error
		err := client.Transaction(context.Background(), Options{}, func(context.Context) error {
			refusal = write(client)
			return nil
		})
		if refusal == nil || !errors.Is(err, ErrRolledBack) || !strings.Contains(err.Error(), "lacks its context") {
			t.Errorf("%s: got %v, and then %v", name, refusal, err)
		}
		if want := []string{"version", "atone_create", "atone_rollback"}; !slices.Equal(base.sent, want) {
			t.Errorf("%s: sent %q", name, base.sent)
		}
	}
}

func TestOtherWorkWithoutTheContextStaysOutside(t *testing.T) {
	base := &recorder{}
	client := withoutOwner(base)
	send := func(text string) error {
		_, err := client.DB.Exec(text)
		return err
	}
	err := client.Transaction(context.Background(), Options{}, func(ctx context.Context) error {
		other := make(chan error)
		go func() { other <- send("OTHER") }()
		err := errors.Join(<-other, send("SELECT 1"))
		tx, _ := client.DB.BeginTx(Detached(ctx), nil)
		_, detached := tx.Exec("DETACHED")
		return errors.Join(err, detached, tx.Commit(), OnCommit(ctx, func() { _ = send("HOOK") }))
	})
	want := []string{"version", "atone_create", "OTHER", "SELECT 1", "DETACHED", "atone_commit", "HOOK"}
	if err != nil || !slices.Equal(base.sent, want) {
		t.Errorf("%v: sent %q", err, base.sent)
	}
}

func TestACallToAParticipantWithoutTheContextFails(t *testing.T) {
	client := withoutOwner(&recorder{})
	server := httptest.NewServer(client.Participant(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})))
	defer server.Close()
	forwarding, _ := Transport(nil, "127.0.0.1")
	err := client.Transaction(context.Background(), Options{}, func(context.Context) error {
		_, err := (&http.Client{Transport: forwarding}).Post(server.URL, "text/plain", nil)
		return err
	})
	if err == nil || !strings.Contains(err.Error(), "make the request with the block's context") {
		t.Errorf("got %v", err)
	}
}
