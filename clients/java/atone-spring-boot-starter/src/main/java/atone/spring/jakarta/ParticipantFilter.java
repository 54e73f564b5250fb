package atone.spring.jakarta;

import atone.Atone;
import atone.OutgoingCall;
import atone.Participant;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletOutputStream;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.IOException;
import java.io.PrintWriter;
import java.util.concurrent.Callable;
import org.springframework.core.Ordered;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.web.context.request.NativeWebRequest;
import org.springframework.web.context.request.async.CallableProcessingInterceptor;
import org.springframework.web.context.request.async.WebAsyncUtils;
import org.springframework.web.filter.OncePerRequestFilter;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.config.annotation.InterceptorRegistry;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;

/**
 * Joins the transaction of a request's header, until the response is complete. The module
 * atone-servlet-javax compiles this package again for Spring Boot 2.
 */
public final class ParticipantFilter extends OncePerRequestFilter
    implements HandlerExceptionResolver, Ordered, WebMvcConfigurer {
  private static final String ATTRIBUTE = Participant.class.getName();

  /** The thread that is within this filter for the request. */
  private static final String THREAD = ATTRIBUTE + ".thread";

  private final Atone atone;

  public ParticipantFilter(Atone atone) {
    this.atone = atone;
  }

  @Override
  public int getOrder() {
    return HIGHEST_PRECEDENCE;
  }

  @Override
  protected boolean shouldNotFilterAsyncDispatch() {
    return false;
  }

  @Override
  protected void doFilterInternal(
      HttpServletRequest request, HttpServletResponse response, FilterChain chain)
      throws ServletException, IOException {
    String xid = request.getHeader(Atone.XID_HEADER);
    xid = xid == null ? request.getHeader(Atone.SEATA_HEADER) : xid;
    if (xid == null) {
      if (!OutgoingCall.onlyReads(request.getMethod())) {
        response.setHeader(Atone.UNJOINED_HEADER, "true");
      }
      chain.doFilter(request, response);
      return;
    }
    Participant participant = (Participant) request.getAttribute(ATTRIBUTE);
    if (participant == null) {
      try {
        participant = atone.join(xid);
      } catch (IllegalArgumentException malformed) {
        response.sendError(HttpServletResponse.SC_BAD_REQUEST, malformed.getMessage());
        return;
      }
      request.setAttribute(ATTRIBUTE, participant);
      WebAsyncUtils.getAsyncManager(request)
          .registerCallableInterceptor(ATTRIBUTE, new OnWorker(participant));
    }
    response.setHeader(Atone.JOINED_HEADER, "true");
    GuardedResponse guarded = new GuardedResponse(response, participant);
    request.setAttribute(THREAD, Thread.currentThread());
    try (Atone.Entered entered = participant.enter()) {
      chain.doFilter(request, guarded);
    } catch (Throwable error) {
      participant.fail();
      throw error;
    } finally {
      request.removeAttribute(THREAD);
      if (!request.isAsyncStarted()) {
        guarded.before(response.getStatus());
        participant.close();
      }
    }
  }

  /** Sees an exception before a {@code @ControllerAdvice} can turn it into a 200. */
  @Override
  public ModelAndView resolveException(
      HttpServletRequest request, HttpServletResponse response, Object handler, Exception error) {
    Participant participant = (Participant) request.getAttribute(ATTRIBUTE);
    if (participant != null) {
      participant.fail();
    }
    return null;
  }

  @Override
  public void addInterceptors(InterceptorRegistry registry) {
    registry.addInterceptor(new AfterHandler()).order(LOWEST_PRECEDENCE);
    // Seata's interceptors take the xid from the thread in between.
    registry.addInterceptor(new AfterHandler()).order(HIGHEST_PRECEDENCE);
  }

  /** Chooses the transaction of what follows the handler. The filter restores the thread later. */
  private static final class AfterHandler implements HandlerInterceptor {
    @Override
    public void afterCompletion(
        HttpServletRequest request, HttpServletResponse response, Object handler, Exception error) {
      if (request.getAttribute(THREAD) != Thread.currentThread()) {
        return;
      }
      Participant participant = (Participant) request.getAttribute(ATTRIBUTE);
      DispatcherType dispatch = request.getDispatcherType();
      // An outer handler, or a filter's local transaction, may still have writes of the request.
      if (dispatch == DispatcherType.FORWARD
          || dispatch == DispatcherType.INCLUDE
          || TransactionSynchronizationManager.isActualTransactionActive()) {
        participant.enter();
      } else {
        participant.enterAfterHandler();
      }
    }
  }

  /** Carries the transaction to the thread that runs a controller's {@code Callable}. */
  private static final class OnWorker implements CallableProcessingInterceptor {
    private final Participant participant;
    private Atone.Entered entered;

    OnWorker(Participant participant) {
      this.participant = participant;
    }

    @Override
    public <T> void preProcess(NativeWebRequest request, Callable<T> task) {
      entered = participant.enter();
    }

    @Override
    public <T> void postProcess(NativeWebRequest request, Callable<T> task, Object result) {
      entered.close();
    }
  }

  /** Holds the first byte back until a rollback is decided. The caller could otherwise commit. */
  private static final class GuardedResponse extends HttpServletResponseWrapper {
    private final Participant participant;

    GuardedResponse(HttpServletResponse response, Participant participant) {
      super(response);
      this.participant = participant;
    }

    void before(int status) {
      if (status >= SC_INTERNAL_SERVER_ERROR) {
        participant.fail();
      }
      if (participant.hasConflict()) {
        setHeader(Atone.CONFLICT_HEADER, "true");
      }
      participant.beforeResponse();
    }

    @Override
    public void setStatus(int status) {
      before(status);
      super.setStatus(status);
    }

    @Override
    public void sendError(int status) throws IOException {
      before(status);
      super.sendError(status);
    }

    @Override
    public void sendError(int status, String message) throws IOException {
      before(status);
      super.sendError(status, message);
    }

    @Override
    public void sendRedirect(String location) throws IOException {
      before(SC_FOUND);
      super.sendRedirect(location);
    }

    @Override
    public ServletOutputStream getOutputStream() throws IOException {
      before(getStatus());
      return super.getOutputStream();
    }

    @Override
    public PrintWriter getWriter() throws IOException {
      before(getStatus());
      return super.getWriter();
    }

    @Override
    public void flushBuffer() throws IOException {
      before(getStatus());
      super.flushBuffer();
    }
  }
}
