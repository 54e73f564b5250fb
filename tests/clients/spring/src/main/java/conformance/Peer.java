package conformance;

import java.net.URI;
import java.util.List;
import java.util.Map;
import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;

@FeignClient(name = "peer", url = "http://127.0.0.1")
public interface Peer {
  @PostMapping
  void run(
      URI url, @RequestHeader Map<String, String> headers, @RequestBody List<Script.Step> steps);
}
