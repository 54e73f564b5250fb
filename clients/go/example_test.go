package atone_test

import (
	"context"
	"errors"
	"log"
	"net/http"

	"atone.example/atone"
)

func ExampleClient_Transaction() {
	client, err := atone.Open("pgx", "postgres://app@127.0.0.1:15432/shop")
	if err != nil {
		log.Fatal(err)
	}
	transport, err := atone.Transport(nil, "payments.internal")
	if err != nil {
		log.Fatal(err)
	}
	payments := http.Client{Transport: transport}

	err = client.Transaction(context.Background(), atone.Options{Name: "checkout"}, func(ctx context.Context) error {
		if _, err := client.DB.ExecContext(ctx, "INSERT INTO orders (id) VALUES ($1)", 7); err != nil {
			return err
		}
		request, err := http.NewRequestWithContext(ctx, "POST", "http://payments.internal/payments/7", nil)
		if err != nil {
			return err
		}
		response, err := payments.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusCreated {
			return errors.New(response.Status)
		}
		return atone.OnCommit(ctx, func() { log.Print("order 7 is placed") })
	})
	if err != nil {
		log.Print(err)
	}
}

func ExampleClient_Participant() {
	client, err := atone.Open("mysql", "app@tcp(127.0.0.1:13306)/payments")
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("POST /payments/{id}", func(w http.ResponseWriter, r *http.Request) {
		status := http.StatusCreated
		if _, err := client.DB.ExecContext(r.Context(), "INSERT INTO payment VALUES (?)", r.PathValue("id")); err != nil {
			status = http.StatusInternalServerError
		}
		w.WriteHeader(status)
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:3001", client.Participant(http.DefaultServeMux)))
}
