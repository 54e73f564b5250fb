package stacks;

import atone.Atone;
import atone.grpc.AtoneGrpc;
import io.grpc.CallOptions;
import io.grpc.MethodDescriptor;
import io.grpc.ServerServiceDefinition;
import io.grpc.inprocess.InProcessChannelBuilder;
import io.grpc.inprocess.InProcessServerBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.ServerCalls;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import org.apache.dubbo.config.ApplicationConfig;
import org.apache.dubbo.config.ProtocolConfig;
import org.apache.dubbo.config.ReferenceConfig;
import org.apache.dubbo.config.RegistryConfig;
import org.apache.dubbo.config.ServiceConfig;
import org.apache.dubbo.config.bootstrap.DubboBootstrap;

/** Serves a {@link Stock} over gRPC or Dubbo, and returns its client. */
final class Remote {
  private Remote() {}

  private static final class Text implements MethodDescriptor.Marshaller<String> {
    @Override
    public InputStream stream(String text) {
      return new ByteArrayInputStream(text.getBytes());
    }

    @Override
    public String parse(InputStream stream) {
      try {
        return new String(stream.readAllBytes());
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }
  }

  static Stock overGrpc(Atone atone, Stock stock) throws IOException {
    var method =
        MethodDescriptor.newBuilder(new Text(), new Text())
            .setType(MethodDescriptor.MethodType.UNARY)
            .setFullMethodName("Stock/add")
            .build();
    ServerCalls.UnaryMethod<String, String> add =
        (id, reply) -> {
          reply.onNext(stock.add(Integer.parseInt(id)));
          reply.onCompleted();
        };
    var service =
        ServerServiceDefinition.builder("Stock")
            .addMethod(method, ServerCalls.asyncUnaryCall(add))
            .build();
    InProcessServerBuilder.forName("stock")
        .addService(service)
        .intercept(AtoneGrpc.participant(atone))
        .build()
        .start();
    var channel = InProcessChannelBuilder.forName("stock").intercept(AtoneGrpc.forward()).build();
    return id -> ClientCalls.blockingUnaryCall(channel, method, CallOptions.DEFAULT, "" + id);
  }

  /**
   * Dubbo cannot listen on loopback alone, so the call stays within the process. It passes both
   * filters, and strict mode fails it unless the provider's filter has received the xid.
   */
  static Stock overDubbo(Stock stock) {
    var application = new ApplicationConfig("stock");
    application.setQosEnable(false);
    var service = new ServiceConfig<Stock>();
    service.setInterface(Stock.class);
    service.setRef(stock);
    service.setScope("local");
    DubboBootstrap.getInstance()
        .application(application)
        .registry(new RegistryConfig(RegistryConfig.NO_AVAILABLE))
        .protocol(new ProtocolConfig("injvm"))
        .service(service)
        .start();
    var reference = new ReferenceConfig<Stock>();
    reference.setInterface(Stock.class);
    reference.setScope("local");
    reference.setTimeout(60_000);
    return reference.get();
  }
}
