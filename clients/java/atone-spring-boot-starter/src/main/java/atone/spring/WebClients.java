package atone.spring;

import atone.Atone;
import atone.AtoneException;
import atone.Hosts;
import atone.OutgoingCall;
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
record WebClients(Hosts hosts) implements BeanPostProcessor, ExchangeFilterFunction {
  private static final String CONNECTOR_BUILDER =
      "org.springframework.boot.http.client.reactive.ClientHttpConnectorBuilder";

  /** The transaction, in Reactor's context. */
  private record Captured(Supplier<Atone.Entered> enter) {}

  WebClients {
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
    var context = Context.of(Captured.class, new Captured(Atone.capture()));
    if (chain instanceof Mono<Object> mono) {
      return mono.contextWrite(context);
    }
    return chain instanceof Flux<Object> flux ? flux.contextWrite(context) : chain;
  }

  @Override
  public Mono<ClientResponse> filter(ClientRequest request, ExchangeFunction next) {
    return Mono.deferContextual(
        context -> {
          OutgoingCall call = begin(request, context);
          if (call == null) {
            return next.exchange(request);
          }
          var withXid =
              ClientRequest.from(request)
                  .header(Atone.XID_HEADER, call.xid())
                  .header(Atone.SEATA_HEADER, call.xid())
                  .build();
          return next.exchange(withXid)
              .doOnError(call::failed)
              .doOnCancel(() -> call.failed(null))
              .flatMap(response -> record(call, response))
              .contextWrite(Context.of(OutgoingCall.class, call));
        });
  }

  private OutgoingCall begin(ClientRequest request, ContextView context) {
    Captured captured = context.getOrDefault(Captured.class, null);
    try (var entered = captured == null ? null : captured.enter().get()) {
      return OutgoingCall.begin(hosts, request.method().name(), request.url()).orElse(null);
    }
  }

  private static Mono<ClientResponse> record(OutgoingCall call, ClientResponse response) {
    try {
      call.answered(
          response.statusCode().value(), name -> !response.headers().header(name).isEmpty());
      return Mono.just(response);
    } catch (AtoneException notJoined) {
      return response.releaseBody().then(Mono.error(notJoined));
    }
  }

  @Override
  public Object postProcessBeforeInitialization(Object bean, String name) {
    if (bean instanceof WebClient.Builder builder) {
      customize(builder);
    } else if (bean instanceof WebClient client) {
      return client.mutate().filters(this::addTo).build();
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
    if (!filters.contains(this)) {
      filters.add(0, this);
    }
  }
}
