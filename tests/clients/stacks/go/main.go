// Popular drivers and frameworks under the module.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"

	"atone.example/atone"
	"atone.example/atone/atonegrpc"
	"atone.example/atone/atonepgx"
	"github.com/gin-gonic/gin"
	"github.com/jackc/pgx/v5"
	_ "github.com/jackc/pgx/v5/stdlib"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

const insert = "INSERT INTO entry (id) VALUES ($1)"

type step struct {
	Op     string `json:"op"`
	Text   string `json:"text"`
	Number int    `json:"number"`
	Steps  []step `json:"steps"`
}

var (
	self    = "127.0.0.1:" + os.Getenv("PORT")
	address = "postgres://app:app-password@127.0.0.1:" + os.Getenv("PROXY_PORT") + "/shop?sslmode=disable"
	client  = must(atone.Open("pgx", address))
	pool    = must(atonepgx.New(context.Background(), address))
	caller  = http.Client{Transport: must(atone.Transport(nil, "127.0.0.1"))}
	remote  = startGrpc()
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// stock borrows gRPC's health service, so that no code has to be generated.
type stock struct {
	health.UnimplementedHealthServer
}

func (stock) Check(ctx context.Context, request *health.HealthCheckRequest) (*health.HealthCheckResponse, error) {
	_, err := client.DB.ExecContext(ctx, insert, request.Service)
	return &health.HealthCheckResponse{}, err
}

func startGrpc() health.HealthClient {
	listener, server := must(net.Listen("tcp", "127.0.0.1:0")), grpc.NewServer(atonegrpc.Participant(client))
	health.RegisterHealthServer(server, stock{})
	go func() { log.Fatal(server.Serve(listener)) }()
	options := append(atonegrpc.Forward(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	return health.NewHealthClient(must(grpc.NewClient(listener.Addr().String(), options...)))
}

func write(ctx context.Context, way string, id int) (err error) {
	switch way {
	case "pgxpool":
		_, err = pool.Exec(ctx, insert, id)
	case "pgxpool-without-context":
		// A block of its own writes another entry without its context, and ignores the error.
		err = client.Transaction(atone.Detached(ctx), atone.Options{}, func(context.Context) error {
			_, _ = pool.Exec(context.Background(), insert, -id)
			return nil
		})
		if !errors.Is(err, atone.ErrRolledBack) {
			return fmt.Errorf("the write without the context was missed: %v", err)
		}
		err = write(ctx, "pgxpool", id)
	case "pgxpool-batch":
		var batch pgx.Batch
		batch.Queue(insert, id)
		err = pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return tx.SendBatch(ctx, &batch).Close() })
	case "grpc":
		_, err = remote.Check(ctx, &health.HealthCheckRequest{Service: strconv.Itoa(id)})
	case "every-method":
		err = writeByAnyMethod(ctx, id)
	case "gin-panic":
		// The handler writes another entry and panics, and Gin answers with 200.
		err = client.Transaction(atone.Detached(ctx), atone.Options{}, func(ctx context.Context) error {
			return write(ctx, "gin", -id)
		})
		if !errors.Is(err, atone.ErrRolledBack) {
			return fmt.Errorf("the panic was missed: %v", err)
		}
		err = write(ctx, "gin", id)
	case "gin":
		var response *http.Response
		response, err = caller.Do(must(http.NewRequestWithContext(ctx, "POST", fmt.Sprint("http://", self, "/add/", id), nil)))
		if err == nil && (response.Body.Close() != nil || response.StatusCode != http.StatusOK) {
			err = errors.New(response.Status)
		}
	}
	return err
}

func run(ctx context.Context, steps []step) (err error) {
	for _, one := range steps {
		switch one.Op {
		case "write":
			err = write(ctx, one.Text, one.Number)
		case "transaction":
			err = client.Transaction(ctx, atone.Options{}, func(ctx context.Context) error { return run(ctx, one.Steps) })
		default:
			err = errors.New("planned")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func main() {
	gin.SetMode(gin.ReleaseMode)
	router := gin.New()
	router.Use(gin.CustomRecoveryWithWriter(nil, func(c *gin.Context, _ any) { c.JSON(http.StatusOK, "failed") }))
	router.POST("/add/:id", func(c *gin.Context) {
		// This is Gin's own context, and not that of its request.
		if _, err := client.DB.ExecContext(c, insert, c.Param("id")); err != nil {
			c.String(http.StatusInternalServerError, "%v", err)
		} else if c.Param("id")[0] == '-' {
			panic("after the write")
		}
	})
	router.POST("/run", func(c *gin.Context) {
		var steps []step
		err := c.ShouldBindJSON(&steps)
		if err = errors.Join(err, run(c.Request.Context(), steps)); err != nil {
			c.String(http.StatusInternalServerError, "%v", err)
		}
	})
	log.Fatal(http.ListenAndServe(self, client.Participant(router)))
}
