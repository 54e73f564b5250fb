// Package atonegrpc carries global transactions over gRPC. Unary calls are covered. A stream is refused within a
// transaction, because it may outlast that.
package atonegrpc

import (
	"context"
	"errors"
	"slices"
	"strings"

	"atone.example/atone"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

var (
	errStream = status.Error(codes.FailedPrecondition,
		"atone: a stream cannot be part of a global transaction; open it with atone.Detached(ctx)")
	// With these codes the service may still be working, or may have stopped halfway.
	noAnswer = []codes.Code{codes.Canceled, codes.DeadlineExceeded, codes.Unavailable, codes.Internal, codes.Unknown}
)

// Forward makes a client connection send the xid with its calls. Give it only to connections whose service you trust.
func Forward() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(forward), grpc.WithChainStreamInterceptor(refuseStream)}
}

func forward(
	ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	options ...grpc.CallOption,
) error {
	call := atone.BeginCall(ctx, conn.Target(), method, false)
	if call == nil {
		return invoke(ctx, method, request, reply, conn, options...)
	}
	sent, _ := metadata.FromOutgoingContext(ctx)
	call.SetContent(strings.Join(sent.Get(atone.IdempotencyHeader), ","), func() ([]byte, error) {
		if message, ok := request.(proto.Message); ok {
			return proto.MarshalOptions{Deterministic: true}.Marshal(message)
		}
		return nil, errors.ErrUnsupported
	})
	var (
		trailer metadata.MD
		reached peer.Peer
	)
	ctx = metadata.AppendToOutgoingContext(ctx, atone.XidHeader, call.Xid())
	options = slices.Concat(options, []grpc.CallOption{grpc.Trailer(&trailer), grpc.Peer(&reached)})
	err := invoke(ctx, method, request, reply, conn, options...)
	answer := atone.Answer{
		IsSuccess:   err == nil,
		HasJoined:   len(trailer.Get(atone.JoinedHeader)) > 0,
		HasConflict: len(trailer.Get(atone.ConflictHeader)) > 0,
	}
	if !answer.HasJoined && reached.Addr != nil && slices.Contains(noAnswer, status.Code(err)) {
		call.Failed(err)
	} else if notJoined := call.Answered(answer); notJoined != nil {
		return notJoined
	}
	return err
}

func refuseStream(
	ctx context.Context, description *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
	options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if atone.IsActive(ctx) {
		return nil, errStream
	}
	return open(ctx, description, conn, method, options...)
}

// Participant makes a server's unary handlers join the transaction of their call. If a handler fails after it has
// written, the transaction is rolled back. Use it only for callers that you trust.
func Participant(client *atone.Client) grpc.ServerOption {
	return grpc.ChainUnaryInterceptor(
		func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (reply any, err error) {
			xids := metadata.ValueFromIncomingContext(ctx, atone.XidHeader)
			if len(xids) == 0 {
				return handle(ctx, request)
			}
			err = client.Join(ctx, xids[0], func(ctx context.Context) error {
				reply, err = handle(ctx, request)
				trailer := metadata.Pairs(atone.JoinedHeader, "true")
				if atone.HasConflict(ctx) {
					trailer.Set(atone.ConflictHeader, "true")
				}
				// This fails only if the call has ended, and the caller then counts it as unanswered.
				_ = grpc.SetTrailer(ctx, trailer)
				return err
			})
			return reply, err
		})
}
