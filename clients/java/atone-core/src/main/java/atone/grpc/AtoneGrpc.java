package atone.grpc;

import atone.Atone;
import atone.AtoneException;
import atone.OutgoingCall;
import atone.Participant;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.ForwardingServerCall.SimpleForwardingServerCall;
import io.grpc.ForwardingServerCallListener.SimpleForwardingServerCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.io.InputStream;
import java.util.Arrays;
import java.util.List;

/** Carries global transactions over gRPC. */
public final class AtoneGrpc {
  /** With these codes the service may still be working, or may have stopped halfway. */
  private static final List<Code> NO_ANSWER =
      Arrays.asList(
          Code.CANCELLED, Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE, Code.INTERNAL, Code.UNKNOWN);

  private AtoneGrpc() {}

  private static Metadata.Key<String> key(String header) {
    return Metadata.Key.of(header, Metadata.ASCII_STRING_MARSHALLER);
  }

  /**
   * Makes a channel send the xid with its calls. Give it only to channels whose service you trust.
   */
  public static ClientInterceptor forward() {
    return new ClientInterceptor() {
      @Override
      public <Q, R> ClientCall<Q, R> interceptCall(
          MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        ClientCall<Q, R> plain = next.newCall(method, options);
        return OutgoingCall.begin(next.authority(), method.getFullMethodName(), method.isSafe())
            .<ClientCall<Q, R>>map(call -> new WithXid<>(plain, method, call))
            .orElse(plain);
      }
    };
  }

  /**
   * Makes a server's handlers join the transaction of their call. If one fails after it has
   * written, the transaction is rolled back. Use it only for callers that you trust.
   */
  public static ServerInterceptor participant(Atone atone) {
    return new ServerInterceptor() {
      @Override
      public <Q, R> ServerCall.Listener<Q> interceptCall(
          ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        String xid = headers.get(key(Atone.XID_HEADER));
        if (xid == null) {
          return next.startCall(call, headers);
        }
        Participant participant;
        try {
          participant = atone.join(xid);
        } catch (IllegalArgumentException malformed) {
          call.close(
              Status.INVALID_ARGUMENT.withDescription(malformed.getMessage()), new Metadata());
          return new ServerCall.Listener<Q>() {};
        }
        try (Atone.Entered entered = participant.enter()) {
          return new Joined<>(
              next.startCall(new Guarded<>(call, participant), headers), participant);
        }
      }
    };
  }

  private static final class WithXid<Q, R> extends SimpleForwardingClientCall<Q, R> {
    private final OutgoingCall call;
    private final MethodDescriptor<Q, R> method;

    /** The call's only message. It stays null for a stream. */
    private volatile Q request;

    WithXid(ClientCall<Q, R> plain, MethodDescriptor<Q, R> method, OutgoingCall call) {
      super(plain);
      this.method = method;
      this.call = call;
    }

    @Override
    public void sendMessage(Q message) {
      if (method.getType().clientSendsOneMessage()) {
        request = message;
      }
      super.sendMessage(message);
    }

    /** Returns null if the bytes are unknown, so that no call counts as a repeat. */
    private byte[] serializeRequest() {
      if (request == null) {
        return null;
      }
      ByteArrayOutputStream bytes = new ByteArrayOutputStream();
      try (InputStream stream = method.streamRequest(request)) {
        for (int next = stream.read(); next >= 0; next = stream.read()) {
          bytes.write(next);
        }
      } catch (IOException unreadable) {
        return null;
      }
      return bytes.toByteArray();
    }

    @Override
    public void start(Listener<R> listener, Metadata headers) {
      headers.put(key(Atone.XID_HEADER), call.xid());
      call.setContent(headers.get(key(OutgoingCall.IDEMPOTENCY_HEADER)), this::serializeRequest);
      super.start(
          new SimpleForwardingClientCallListener<R>(listener) {
            @Override
            public void onClose(Status status, Metadata trailers) {
              super.onClose(record(status, trailers), trailers);
            }
          },
          headers);
    }

    /** Returns the status that the caller gets. */
    private Status record(Status status, Metadata trailers) {
      if (!trailers.containsKey(key(Atone.JOINED_HEADER)) && NO_ANSWER.contains(status.getCode())) {
        call.failed(status.getCause());
        return status;
      }
      try {
        call.answered(status.isOk(), name -> trailers.containsKey(key(name)));
        return status;
      } catch (AtoneException notJoined) {
        return Status.FAILED_PRECONDITION.withDescription(notJoined.getMessage());
      }
    }
  }

  /** Holds the status back until a rollback is decided. The caller could otherwise commit. */
  private static final class Guarded<Q, R> extends SimpleForwardingServerCall<Q, R> {
    private final Participant participant;

    Guarded(ServerCall<Q, R> call, Participant participant) {
      super(call);
      this.participant = participant;
    }

    @Override
    public void close(Status status, Metadata trailers) {
      if (!status.isOk()) {
        participant.fail();
      }
      participant.close();
      trailers.put(key(Atone.JOINED_HEADER), "true");
      if (participant.hasConflict()) {
        trailers.put(key(Atone.CONFLICT_HEADER), "true");
      }
      super.close(status, trailers);
    }
  }

  /** Runs each event of a call in its transaction, on whichever thread it comes. */
  private static final class Joined<Q> extends SimpleForwardingServerCallListener<Q> {
    private final Participant participant;

    Joined(ServerCall.Listener<Q> listener, Participant participant) {
      super(listener);
      this.participant = participant;
    }

    @Override
    public void onMessage(Q message) {
      run(() -> super.onMessage(message));
    }

    @Override
    public void onHalfClose() {
      run(super::onHalfClose);
    }

    @Override
    public void onReady() {
      run(super::onReady);
    }

    private void run(Runnable event) {
      try (Atone.Entered entered = participant.enter()) {
        event.run();
      } catch (RuntimeException | Error error) {
        participant.fail();
        participant.close();
        throw error;
      }
    }
  }
}
