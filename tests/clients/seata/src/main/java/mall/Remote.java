package mall;

import java.util.List;
import org.apache.dubbo.config.ApplicationConfig;
import org.apache.dubbo.config.ProtocolConfig;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.RegistryConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;
import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.stereotype.Component;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;

/** A service that runs steps. */
public interface Remote {
  @PostMapping("/run")
  String run(@RequestBody List<Script.Step> steps);

  @FeignClient(name = "peer", fallback = Fallback.class)
  interface Peer extends Remote {}

  @FeignClient(name = "hasty", fallback = Fallback.class)
  interface Hasty extends Remote {}

  @FeignClient(name = "absent", fallback = Fallback.class)
  interface Absent extends Remote {}

  @FeignClient(name = "new", fallback = Fallback.class)
  interface New extends Remote {}

  @Component
  class Fallback implements Peer, Hasty, Absent, New {
    @Override
    public String run(List<Script.Step> steps) {
      return "failed: the fallback";
    }
  }

  /**
   * Dubbo cannot listen on loopback alone, so its calls stay within the process. They pass all
   * filters.
   */
  final class OverDubbo {
    static Remote serve(Remote target) {
      ApplicationConfig application = new ApplicationConfig("mall");
      application.setQosEnable(false);
      ServiceConfig<Remote> service = new ServiceConfig<>();
      service.setInterface(Remote.class);
      service.setRef(target);
      service.setScope("local");
      DubboBootstrap.getInstance()
          .application(application)
          .registry(new RegistryConfig(RegistryConfig.NO_AVAILABLE))
          .protocol(new ProtocolConfig("injvm"))
          .service(service)
          .start();
      ReferenceConfig<Remote> reference = new ReferenceConfig<>();
      reference.setInterface(Remote.class);
      reference.setScope("local");
      reference.setTimeout(60_000);
      return reference.get();
    }
  }
}
