package atone.spring;

import atone.Atone;
import atone.AtoneException;
import atone.Hosts;
import atone.OutgoingCall;
import atone.UnlistedCall;
import java.util.List;
import java.util.function.Supplier;
import org.reactivestreams.Publisher;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.http.client.reactive.ClientHttpConnector;
import org.springframework.web.reactive.function.client.ClientRequest;
import org.springframework.web.reactive.function.client.ClientResponse;
import org.springframework.web.reactive.function.client.ExchangeFilterFunction;
import org.springframework.web.reactive.function.client.ExchangeFunction;
import org.springframework.web.reactive.function.client.WebClient;
import reactor.core.publisher.Flux;
import reactor.core.publisher.Hooks;
import reactor.core.publisher.Mono;
import reactor.util.context.Context;
import reactor.util.context.ContextView;

/**
 * Makes the beans of WebClient and WebClient.Builder forward the xid. A request belongs to the
 * transaction of the thread that subscribes to its chain, as {@code block()} does.
 */
final class WebClients implements BeanPostProcessor {
  private static final String CONNECTOR_BUILDER =
      "org.springframework.boot.http.client.reactive.ClientHttpConnectorBuilder";

  /** The transaction, in Reactor's context. */
  private static final class Captured {
    final Supplier<Atone.Entered> enter = Atone.capture();
  }

  private final Hosts hosts;

  WebClients(Hosts hosts) {
    this.hosts = hosts;
    Hooks.onLastOperator(WebClients.class.getName(), WebClients::withTransaction);
  }

  /**
   * Later requests of a chain start on Reactor's threads, so the transaction travels in its
   * context.
   */
  private static Publisher<Object> withTransaction(Publisher<Object> chain) {
    if (!Atone.isActive()) {
      return chain;
    }
    Context context = Context.of(Captured.class, new Captured());
    if (chain instanceof Mono) {
      return ((Mono<Object>) chain).contextWrite(context);
    }
    return chain instanceof Flux ? ((Flux<Object>) chain).contextWrite(context) : chain;
  }

  private final class Forwarding implements ExchangeFilterFunction {
    /** The builder's own list, to which Spring Cloud adds its balancer later. */
    private final List<?> chain;

    Forwarding(List<?> chain) {
      this.chain = chain;
    }

    @Override
    public Mono<ClientResponse> filter(ClientRequest request, ExchangeFunction next) {
      return forward(request, next, LoadBalancers.isAmong(chain));
    }
  }

  private Mono<ClientResponse> forward(
      ClientRequest request, ExchangeFunction next, boolean isByName) {
    return Mono.deferContextual(
        context -> {
          OutgoingCall call = begin(request, context, isByName);
          if (call == null) {
            return sendWithoutXid(request, next, context);
          }
          SentBody body = new SentBody();
          call.setContent(request.headers().getFirst(OutgoingCall.IDEMPOTENCY_HEADER), body::bytes);
          ClientRequest withXid =
              ClientRequest.from(request)
                  .header(Atone.XID_HEADER, call.xid())
                  .header(Atone.SEATA_HEADER, call.xid())
                  .body((message, codecs) -> request.body().insert(body.recording(message), codecs))
                  .build();
          return next.exchange(withXid)
              .doOnError(call::failed)
              .doOnCancel(() -> call.failed(null))
              .flatMap(response -> record(call, response, body.hasStarted()))
              .contextWrite(Context.of(OutgoingCall.class, call));
        });
  }

  private Mono<ClientResponse> sendWithoutXid(
      ClientRequest request, ExchangeFunction next, ContextView context) {
    UnlistedCall call;
    try (Atone.Entered entered = enter(context)) {
      call = UnlistedCall.begin(hosts, request.url()).orElse(null);
    }
    if (call == null) {
      return next.exchange(request);
    }
    return next.exchange(request)
        .flatMap(
            response -> {
              try {
                call.answered(name -> !response.headers().header(name).isEmpty());
                return Mono.just(response);
              } catch (AtoneException notJoined) {
                return response.releaseBody().then(Mono.error(notJoined));
              }
            });
  }

  /** Enters the transaction of a chain. Returns null if it has none. */
  private static Atone.Entered enter(ContextView context) {
    Captured captured = context.getOrDefault(Captured.class, null);
    return captured == null ? null : captured.enter.get();
  }

  private OutgoingCall begin(ClientRequest request, ContextView context, boolean isByName) {
    try (Atone.Entered entered = enter(context)) {
      return OutgoingCall.begin(hosts, request.method().name(), request.url(), isByName)
          .orElse(null);
    }
  }

  private static Mono<ClientResponse> record(
      OutgoingCall call, ClientResponse response, boolean wasSent) {
    int status =
        Statuses.IS_SPRING_5
            ? (Integer) Reflection.call(response, "rawStatusCode")
            : response.statusCode().value();
    // Spring Cloud's balancer makes up such a response, in this process, if it knows no instance.
    if (!wasSent && response.headers().asHttpHeaders().isEmpty() && status == 503) {
      call.notSent();
      return Mono.just(response);
    }
    try {
      call.answered(status, name -> !response.headers().header(name).isEmpty());
      return Mono.just(response);
    } catch (AtoneException notJoined) {
      return response.releaseBody().then(Mono.error(notJoined));
    }
  }

  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof WebClient.Builder) {
      customize((WebClient.Builder) bean);
    } else if (bean instanceof WebClient) {
      return ((WebClient) bean).mutate().filters(this::addTo).build();
    }
    return bean;
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    return Redirects.<ClientHttpConnector>split(
        bean,
        CONNECTOR_BUILDER,
        (usual, direct) ->
            (method, uri, send) ->
                Mono.deferContextual(
                    context ->
                        (context.hasKey(OutgoingCall.class) ? direct.get() : usual)
                            .connect(method, uri, send)));
  }

  void customize(WebClient.Builder builder) {
    builder.filters(this::addTo);
  }

  private void addTo(List<ExchangeFilterFunction> filters) {
    filters.removeIf(Forwarding.class::isInstance);
    filters.add(0, new Forwarding(filters));
  }
}
