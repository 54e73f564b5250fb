package atone.spring;

import atone.Atone;
import atone.AtoneException;
import atone.Hosts;
import atone.OutgoingCall;
import atone.UnlistedCall;
import feign.Capability;
import feign.Client;
import feign.Request;
import feign.Response;
import feign.Target;
import java.io.IOException;
import java.net.URI;
import java.util.Arrays;
import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;

/** Makes Feign's clients forward the xid. Feign needs the class to be public. */
public final class FeignClients implements Capability {
  private final Hosts hosts;

  public FeignClients(Hosts hosts) {
    this.hosts = hosts;
  }

  @Override
  public Client enrich(Client client) {
    return (request, options) -> {
      if (!Atone.isActive()) {
        return client.execute(request, options);
      }
      OutgoingCall call = begin(request);
      if (call == null) {
        return checkUnlisted(request, client.execute(request, options));
      }
      Response response;
      try {
        response = client.execute(withXid(request, call), withoutRedirects(options));
      } catch (IOException | RuntimeException error) {
        call.failed(error);
        throw error;
      }
      try {
        if (isWithoutInstance(response)) {
          call.notSent();
        } else {
          call.answered(response.status(), response.headers()::containsKey);
        }
      } catch (AtoneException notJoined) {
        response.close();
        throw notJoined;
      }
      // Exceptions and logs show the response's request.
      return response.toBuilder().request(request).build();
    };
  }

  private Response checkUnlisted(Request request, Response response) {
    try {
      UnlistedCall.begin(hosts, URI.create(request.url()))
          .ifPresent(call -> call.answered(response.headers()::containsKey));
      return response;
    } catch (AtoneException notJoined) {
      response.close();
      throw notJoined;
    }
  }

  private OutgoingCall begin(Request request) {
    URI url = URI.create(request.url());
    // Spring Cloud gives a client without a URL its service's name as the host.
    Target<?> target =
        request.requestTemplate() == null ? null : request.requestTemplate().feignTarget();
    boolean isByName = target != null && target.name().equalsIgnoreCase(url.getRawAuthority());
    OutgoingCall call =
        OutgoingCall.begin(hosts, request.httpMethod().name(), url, isByName).orElse(null);
    if (call != null) {
      String key =
          request.headers().entrySet().stream()
              .filter(header -> header.getKey().equalsIgnoreCase(OutgoingCall.IDEMPOTENCY_HEADER))
              .flatMap(header -> header.getValue().stream())
              .findFirst()
              .orElse(null);
      call.setContent(key, () -> request.body() == null ? new byte[0] : request.body());
    }
    return call;
  }

  /** Spring Cloud's balancer makes up such a response, in this process, if it knows no instance. */
  private static boolean isWithoutInstance(Response response) {
    return response.status() == 503
        && response.headers().isEmpty()
        && response.reason() == null
        && response.body() != null
        && response.body().isRepeatable();
  }

  private static Request withXid(Request request, OutgoingCall call) {
    Map<String, Collection<String>> headers = new LinkedHashMap<>(request.headers());
    List<String> xid = Arrays.asList(call.xid());
    headers.put(Atone.XID_HEADER, xid);
    headers.put(Atone.SEATA_HEADER, xid);
    return Request.create(
        request.httpMethod(),
        request.url(),
        headers,
        request.body(),
        request.charset(),
        request.requestTemplate());
  }

  private static Request.Options withoutRedirects(Request.Options options) {
    return new Request.Options(
        options.connectTimeout(),
        options.connectTimeoutUnit(),
        options.readTimeout(),
        options.readTimeoutUnit(),
        false);
  }
}
