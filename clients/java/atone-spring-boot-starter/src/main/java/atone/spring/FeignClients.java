package atone.spring;

import atone.Atone;
import atone.Hosts;
import feign.Capability;
import feign.Client;
import feign.Request;
import java.net.URI;
import java.util.LinkedHashMap;
import java.util.List;

/** Makes Feign's clients forward the xid. Feign needs the class to be public. */
public final class FeignClients implements Capability {
  private final Hosts hosts;

  public FeignClients(Hosts hosts) {
    this.hosts = hosts;
  }

  @Override
  public Client enrich(Client client) {
    return (request, options) -> {
      if (!Atone.isActive() || !hosts.contains(URI.create(request.url()))) {
        return client.execute(request, options);
      }
      var response = client.execute(withXid(request), withoutRedirects(options));
      if (response.headers().containsKey(Atone.CONFLICT_HEADER)) {
        Atone.reportConflict();
      }
      // Exceptions and logs show the response's request.
      return response.toBuilder().request(request).build();
    };
  }

  private static Request withXid(Request request) {
    var headers = new LinkedHashMap<>(request.headers());
    var xid = List.of(Atone.forward().orElseThrow());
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
