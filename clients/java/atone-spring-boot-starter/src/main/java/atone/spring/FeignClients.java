package atone.spring;

import atone.Atone;
import atone.AtoneException;
import atone.Hosts;
import atone.OutgoingCall;
import feign.Capability;
import feign.Client;
import feign.Request;
import feign.Response;
import java.io.IOException;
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
      var call =
          Atone.isActive()
              ? OutgoingCall.begin(hosts, request.httpMethod().name(), URI.create(request.url()))
                  .orElse(null)
              : null;
      if (call == null) {
        return client.execute(request, options);
      }
      Response response;
      try {
        response = client.execute(withXid(request, call), withoutRedirects(options));
      } catch (IOException | RuntimeException error) {
        call.failed(error);
        throw error;
      }
      try {
        call.answered(response.status(), response.headers()::containsKey);
      } catch (AtoneException notJoined) {
        response.close();
        throw notJoined;
      }
      // Exceptions and logs show the response's request.
      return response.toBuilder().request(request).build();
    };
  }

  private static Request withXid(Request request, OutgoingCall call) {
    var headers = new LinkedHashMap<>(request.headers());
    var xid = List.of(call.xid());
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
