package stacks;

import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;

/** The other service, for Feign and for Dubbo. */
@FeignClient(name = "stock", url = "http://127.0.0.1:${PORT}")
public interface Stock {
  @PostMapping("/add/{id}")
  String add(@PathVariable("id") int id);
}
