package conformance;

import java.net.URI;
import java.util.List;
import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;

@FeignClient(name = "peer", url = "http://127.0.0.1")
public interface Peer {
  @PostMapping
  void run(URI url, @RequestBody List<Script.Step> steps);
}
