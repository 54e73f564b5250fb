<definitions xmlns="http://www.omg.org/spec/BPMN/20100524/MODEL" xmlns:flowable="http://flowable.org/bpmn" targetNamespace="orders">
  <process id="order">
    <startEvent id="start"/>
    <sequenceFlow sourceRef="start" targetRef="pack"/>
    <serviceTask id="pack" flowable:async="true" flowable:expression="${true}" flowable:resultVariableName="packed"/>
    <sequenceFlow sourceRef="pack" targetRef="pay"/>
    <userTask id="pay"/>
    <sequenceFlow sourceRef="pay" targetRef="ship"/>
    <serviceTask id="ship" flowable:async="true" flowable:expression="${true}" flowable:resultVariableName="shipped"/>
    <sequenceFlow sourceRef="ship" targetRef="end"/>
    <endEvent id="end"/>
  </process>
</definitions>
