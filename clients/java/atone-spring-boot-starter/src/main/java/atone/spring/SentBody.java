package atone.spring;

import java.nio.charset.StandardCharsets;
import org.reactivestreams.Publisher;
import org.springframework.core.io.buffer.DataBuffer;
import org.springframework.http.client.reactive.ClientHttpRequest;
import org.springframework.http.client.reactive.ClientHttpRequestDecorator;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Mono;

/** A copy of the body that WebClient has sent, by which a repeat of the call is recognized. */
final class SentBody {
  private static final int MAX_BYTES = 8 << 20;

  private final StringBuilder copy = new StringBuilder();
  private long length;
  private boolean hasStarted;
  private boolean isComplete;

  synchronized boolean hasStarted() {
    return hasStarted;
  }

  /** Null if the body is too large, or was not sent whole. */
  synchronized byte[] bytes() {
    return isComplete && length <= MAX_BYTES
        ? copy.toString().getBytes(StandardCharsets.ISO_8859_1)
        : null;
  }

  synchronized ClientHttpRequest recording(ClientHttpRequest request) {
    // A filter below may send the request again.
    copy.setLength(0);
    length = 0;
    isComplete = false;
    hasStarted = true;
    return new ClientHttpRequestDecorator(request) {
      @Override
      public Mono<Void> writeWith(Publisher<? extends DataBuffer> body) {
        // A connector sends a Mono in one piece, so it must stay one.
        return super.writeWith(
            body instanceof Mono
                ? Mono.<DataBuffer>from(body)
                    .doOnNext(SentBody.this::append)
                    .doOnSuccess(last -> complete())
                : Flux.<DataBuffer>from(body)
                    .doOnNext(SentBody.this::append)
                    .doOnComplete(SentBody.this::complete));
      }

      @Override
      public Mono<Void> setComplete() {
        complete();
        return super.setComplete();
      }
    };
  }

  private synchronized void append(DataBuffer part) {
    length += part.readableByteCount();
    if (length <= MAX_BYTES) {
      copy.append(part.toString(StandardCharsets.ISO_8859_1));
    }
  }

  private synchronized void complete() {
    isComplete = true;
  }
}
